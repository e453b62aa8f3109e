"""Sites that share nothing but storage train one model, whoever is slow, late, broken or killed."""

import json
import os
import random
import signal
import time
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from decentral import Bucket, RunError, UserError
from decentral.records.run_directory import is_bucket
from decentral.sites.overview import Overview
from tests.helpers.processes import run_on_ranks
from tests.helpers.site_processes import Site, check_rounds, train


def by_ranks(rank, options, steps=60):
    return train(rank, None, steps, **options)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["diloco", "local_sgd"])
def test_if_everyone_counts_and_waits_it_is_the_method_without_a_bucket(method, tmp_path):
    options = {"algorithm": method, "period": 10}
    over = Bucket(str(tmp_path), quorum=3, grace_s=0, delay=0)
    sites = [Site(number, over, 60, **options, tells=True) for number in range(3)]
    models = [each.rounds()[6] for each in sites]
    [(_, expected), *_] = run_on_ranks(3, by_ranks, options)
    for model in models:
        assert model == pytest.approx(expected, abs=1e-12)


@pytest.mark.slow
def test_sites_that_end_within_a_period_have_the_mean_of_their_models(tmp_path):
    options = {"algorithm": "diloco", "period": 10}
    over = Bucket(str(tmp_path), quorum=3, grace_s=2, delay=0)
    sites = [Site(number, over, 23, **options) for number in range(3)]
    errors = [each.end() for each in sites]
    [(expected, _), *_] = run_on_ranks(3, by_ranks, options, 23)
    assert errors == pytest.approx([expected] * 3, abs=1e-12)


def two_processes(rank, over, options):
    return train(0, over, 60, shards=True, **options)


@pytest.mark.slow
def test_a_site_may_have_several_processes(tmp_path):
    options = {"algorithm": "diloco", "period": 10}
    over = Bucket(str(tmp_path), quorum=3, grace_s=0, delay=0)
    others = [Site(number, over, 60, **options, tells=True) for number in (1, 2)]
    ends = run_on_ranks(2, two_processes, over, options)
    [(_, expected), *_] = run_on_ranks(3, by_ranks, options)
    for model in (*(each.rounds()[6] for each in others), *(weights for _, weights in ends)):
        assert model == pytest.approx(expected, abs=1e-9)


@pytest.mark.slow
def test_sites_may_be_slow_late_broken_or_killed(tmp_path):
    over = Bucket(str(tmp_path), grace_s=0.3, patience_s=2)
    options = {"algorithm": "local_sgd", "period": 40, "tells": True}
    sites = [
        Site(0, over, 800, 0.005, **options),
        Site(1, over, 800, 0.005, range(200, 210), **options),
        Site(2, over, 200, 0.02, **options),
        Site(3, over, 10**6, 0.005, **options),
    ]
    time.sleep(2)
    sites.append(Site(4, over, 400, 0.005, **options))
    assert sites[3].process.pid is not None
    os.kill(sites[3].process.pid, signal.SIGKILL)
    seen = [each.rounds() for each in sites]
    assert check_rounds(seen) >= 8
    errors = [each.error for each in sites if each is not sites[3]]
    assert max(errors) < 0.3  # at first it is 2; on a busy machine, contributions come late


@pytest.mark.nightly
def test_kills_at_random_moments_leave_no_round_half_merged(tmp_path):
    """Two sites stay, and others come and are killed, also while they close a round."""
    over = Bucket(str(tmp_path), grace_s=0.05, patience_s=0.5)
    options = {"algorithm": "local_sgd", "period": 10, "tells": True}
    stay = [Site(number, over, 4000, 0.005, **options) for number in range(2)]
    draws, killed = random.Random(0), []
    for number in range(30):
        killed.append(Site(2 + number, over, 10**6, 0.002, **options))
        time.sleep(0.3 + draws.random())
        killed[-1].process.kill()
    seen = [each.rounds() for each in (*stay, *killed)]
    assert check_rounds(seen) > 100
    assert all(each.error < 0.3 for each in stay)


@pytest.mark.usefixtures("alone")
def test_the_model_of_all_has_the_last_steps(tmp_path, monkeypatch):
    """A site ends in the middle of a period. If a quorum is missing, it ends with an error."""
    monkeypatch.chdir(tmp_path)
    for quorum in (1, 2):
        torch.manual_seed(0)
        model = nn.Linear(2, 1, bias=False)
        own = torch.optim.SGD(model.parameters(), lr=0.1)
        over = Bucket(str(tmp_path / str(quorum)), quorum=quorum, grace_s=0.1)
        optimizer = decentral.wrap(model, own, "local_sgd", over=over, period=4)
        for _ in range(6):
            take_step(model, optimizer)
        trained = model.weight.tolist()[0]
        with pytest.raises(RunError, match="too few others") if quorum == 2 else nullcontext():
            optimizer.close()
        with optimizer.averaged():
            assert model.weight.tolist()[0] == pytest.approx(trained)


@pytest.mark.usefixtures("alone")
def test_a_site_takes_parameters_of_any_layout_and_dtype(tmp_path):
    for number, layout in enumerate((torch.contiguous_format, torch.channels_last)):
        models = [nn.Sequential(nn.Conv2d(2, 3, 2), nn.Linear(1, 1).double()) for _ in range(2)]
        model = models[0].to(memory_format=layout)
        optimizer = joined(tmp_path / str(number), model)
        sum(p.square().sum() for p in model.parameters()).backward()
        optimizer.step()
        trained = [p.clone() for p in model.parameters()]
        optimizer.close()
        joined(tmp_path / str(number), models[1]).close()
        torch.testing.assert_close([*models[1].parameters()], trained)


@pytest.fixture
def alone():
    """Lets `wrap` open a process group in this process."""
    yield
    dist.destroy_process_group()


def joined(place, model, kind=torch.optim.SGD):
    """The optimizer of a site in this process."""
    over = Bucket(str(place), grace_s=0)
    return decentral.wrap(model, kind(model.parameters(), lr=0.1), "local_sgd", over=over, period=5)


def take_step(model, optimizer):
    optimizer.zero_grad()
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()


def layers(names="ab", size=2, frozen=1.0):
    model = nn.ModuleDict({name: nn.Linear(size, 1, bias=False) for name in names})
    model.frozen = nn.Parameter(torch.tensor([frozen]), requires_grad=False)
    return model


@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(
    ("other", "difference"),
    [
        (lambda: layers(size=3), r"parameter 0 is a.weight .* \[1, 2\] there but .* \[1, 3\] here"),
        (lambda: layers("ba"), "parameter 0 is a.weight .* there but b.weight"),
        (lambda: layers().double(), "parameter 0 is .*float32.* there but .*float64"),
        (lambda: layers(frozen=2.0), "the checksum of the frozen weights"),
    ],
)
def test_a_site_with_another_model_is_refused(tmp_path, other, difference):
    for _ in range(2):
        joined(tmp_path, layers()).close()
    with pytest.raises(UserError, match=f"a run at this place already, and {difference}"):
        joined(tmp_path, other())


@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(
    ("name", "content", "said"),
    [
        ("run.json", b"[]", "has no run of sites"),
        ("run.json", json.dumps({"format": 3}).encode(), "has format 3"),
        ("run.json", json.dumps({"format": 2, "id": "../.."}).encode(), "has no run of sites"),
        ("000000.json", b"text", "is damaged"),
        ("outer_model-0", bytes(12), "is not what was written"),
        ("outer_model-0", bytes(10**6), "is not what was written"),
    ],
    ids=range(6),
)
def test_a_site_does_not_join_a_run_with_broken_files(tmp_path, name, content, said):
    joined(tmp_path, nn.Linear(2, 1)).close()
    [file] = tmp_path.rglob(name)
    file.write_bytes(content)
    with pytest.raises(UserError, match=f"over: .*{said}"):
        joined(tmp_path, nn.Linear(2, 1))


@pytest.mark.usefixtures("alone")
def test_what_sites_cannot_do_is_refused(tmp_path):
    sparse = nn.Linear(2, 1)
    sparse.register_buffer("edges", torch.eye(2).to_sparse())
    with pytest.raises(UserError, match="buffers: sites average only dense"):
        joined(tmp_path, sparse)
    model = nn.Linear(2, 1)
    optimizer = joined(tmp_path, model)
    with pytest.raises(UserError, match="the bucket has the model"):
        decentral.save(tmp_path / "own", model, optimizer)
    model.bias.requires_grad_(False)
    with pytest.raises(UserError, match="some were frozen, unfrozen or added"):
        take_step(model, optimizer)
    optimizer.close()
    with pytest.raises(UserError, match="has left the run"):
        take_step(model, optimizer)
    free = pytest.importorskip("schedulefree").SGDScheduleFree
    with pytest.raises(UserError, match="over: a schedule-free optimizer"):
        joined(tmp_path, nn.Linear(2, 1), free)


@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize("keeps_dtypes", [False, True])
def test_a_site_that_starts_again_keeps_its_optimizer_and_takes_the_model_of_all(
    tmp_path, keeps_dtypes
):
    model = nn.Linear(2, 1)
    optimizer = joined(tmp_path, model, torch.optim.Adam)
    take_step(model, optimizer)
    trained = model.weight.clone()
    optimizer.average()  # which contributes this step
    again = nn.Linear(2, 1)
    own = torch.optim.Adam(again.parameters(), lr=0.1)
    with torch.optim.preserve_state_dtype_on_load(keeps_dtypes):
        own.load_state_dict(optimizer.state_dict())
    resumed = joined(tmp_path, again, lambda *_, lr: own)
    resumed.close()
    assert resumed.steps == 1
    assert own.state[again.weight]["exp_avg"].tolist() == [pytest.approx([0.1, 0.1])]
    torch.testing.assert_close([model.weight, again.weight], [trained] * 2)


@pytest.mark.usefixtures("alone")
def test_a_site_says_that_it_does_not_take_an_outer_momentum(tmp_path, caplog):
    model = nn.Linear(2, 1)
    joined(tmp_path / "first", model, torch.optim.Adam).close()  # which opens a group of one
    worker = decentral.wrap(model, torch.optim.Adam(model.parameters()), "diloco", period=1)
    take_step(model, worker)
    own = torch.optim.Adam(model.parameters())
    with torch.optim.preserve_state_dtype_on_load(False):
        own.load_state_dict(worker.state_dict())
    joined(tmp_path / "second", model, lambda *_, lr: own).close()
    assert "not what a method has stored in it" in caplog.text
    assert own.state[model.weight].keys() == {"step", "exp_avg", "exp_avg_sq"}


@pytest.mark.usefixtures("alone")
def test_over_takes_the_path_of_a_folder(tmp_path):
    model = nn.Linear(2, 1)
    own = torch.optim.SGD(model.parameters(), lr=0.1)
    decentral.wrap(model, own, "diloco", over=tmp_path, period=5).close()
    assert is_bucket(str(tmp_path))


def in_a_trainer(rank, folder, steps, resumes):
    """Trains with the callback alone at a site, or without. Returns the model at the end."""
    from transformers import Trainer, TrainingArguments

    import decentral.hf

    class Regression(nn.Linear):
        def forward(self, x, labels):
            return {"loss": (super().forward(x) - labels).square().mean()}

    torch.manual_seed(0)
    model = Regression(2, 1)
    data = [{"x": x, "labels": x[:1]} for x in torch.randn(16, 2)]
    over = Bucket(f"{folder}/bucket", grace_s=0, delay=0)
    callbacks = [decentral.hf.Average("local_sgd", period=4, over=over)] * (resumes is not None)
    arguments = TrainingArguments(
        f"{folder}/out",
        max_steps=steps,
        save_steps=3,
        learning_rate=0.1,
        lr_scheduler_type="constant",
        per_device_train_batch_size=16,
        use_cpu=True,
        disable_tqdm=True,
    )
    Trainer(model, arguments, train_dataset=data, callbacks=callbacks).train(resumes)
    return model.weight.flatten().tolist()


@pytest.mark.system
def test_a_trainer_at_a_site_saves_resumes_and_contributes_its_last_steps(tmp_path):
    """One site alone with local_sgd trains as without decentral."""
    pytest.importorskip("transformers")
    [plain] = run_on_ranks(1, in_a_trainer, tmp_path / "plain", 11, None)
    run_on_ranks(1, in_a_trainer, tmp_path, 6, False)
    [resumed] = run_on_ranks(1, in_a_trainer, tmp_path, 11, True)
    assert resumed == pytest.approx(plain, abs=1e-5)
    overview = Overview(str(tmp_path / "bucket"))
    overview.update()
    assert [closed.counted[0].steps for closed in overview.rounds[0]] == [4, 2, 4, 1]


@pytest.mark.usefixtures("alone")
def test_weights_that_a_site_loads_do_not_reach_the_others(tmp_path):
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, optimizer, "diloco", over=str(tmp_path), period=1)
    with pytest.raises(UserError, match="the bucket has the model"):
        optimizer.load_state_dict(optimizer.state_dict())
    model.load_state_dict({name: t + 1 for name, t in model.state_dict().items()})
    model(torch.ones(1, 2)).sum().backward()
    with pytest.raises(UserError, match="other weights were loaded"):
        optimizer.step()
