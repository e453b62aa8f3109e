"""Sites that share nothing but storage train one model, whoever is slow, late, broken or killed."""

import json
import math
import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import s3
import torch
import torch.distributed as dist
from processes import run_on_ranks
from safetensors.torch import save as save_tensors
from site_processes import Site, check_rounds, train
from torch import nn

import decentral
from decentral import Bucket, UserError
from decentral.algorithms.compression import TopK
from decentral.algorithms.fragments import cut_between_tensors
from decentral.algorithms.outer import diloco
from decentral.records.storage import Storage, StorageError
from decentral.sites.files import Contribution, Files
from decentral.sites.outer import OuterModel, OwnFragment, Plan, weights_of
from decentral.sites.sync_thread import Closed, Skipped, SyncThread
from decentral.tools.watch import is_bucket
from decentral.tools.watch_sites import watch_sites
from decentral.training.clipping import Clipping
from decentral.training.flat_model import Layout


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


def plan(lr, size, **options):
    return Plan(diloco(lr=lr, momentum=0.0), 10, [slice(0, size)], **options)


def test_an_outer_step_by_hand():
    """Two sites have changed the model 1 by 0.2 in 1 step, and by 0.5 in 2 steps."""
    method, key = plan(0.5, 1), torch.tensor(0)
    outer = OuterModel(method, slice(0, 1), torch.tensor([1.0]))
    own = OwnFragment(method, outer.phi)
    message = own.encode(torch.tensor([0.8]), outer.phi, key)
    assert message is not None
    contributions = [Contribution("a", 1, 0, 0.0, 4), Contribution("b", 2, 0, 0.0, 4)]
    messages = [message, torch.tensor([0.5]).view(torch.uint8)]
    # The outer model becomes 1 - 0.5 (0.2 + 2 * 0.5) / 3 = 0.8. What was trained since is kept.
    old = outer.phi.clone()
    outer.step(0, contributions, messages)
    assert outer.phi.item() == pytest.approx(0.8)
    theta = own.follow(torch.tensor([0.7]), old, outer.phi, counts=True)
    assert theta.item() == pytest.approx(0.8 + 0.7 - 0.8)
    # A pseudo-gradient that comes too late is not lost: the distance to the outer model stays.
    own.encode(torch.tensor([0.5]), outer.phi, key)
    old = outer.phi.clone()
    outer.step(0, contributions[1:], messages[1:])
    assert outer.phi.item() == pytest.approx(0.8 - 0.25)
    theta = own.follow(torch.tensor([0.5]), old, outer.phi, counts=False)
    assert theta.item() == pytest.approx(0.55 + 0.5 - 0.8)


def test_a_short_round_takes_the_plain_average_and_keeps_the_momentum():
    method = Plan(diloco(lr=1.0, momentum=0.5), 10, [slice(0, 1)])
    outer, seen = OuterModel(method, slice(0, 1), torch.zeros(1)), []
    for number, (steps, gradient) in enumerate([(10, 1.0), (2, 0.25), (10, 1.0)]):
        message = torch.tensor([gradient]).view(torch.uint8)
        outer.step(number, [Contribution("a", steps, 0, 0.0, 4)], [message])
        seen.append(outer.phi.item())
    # The momentum is 1, stays so, and becomes 0.5 + 1.
    assert seen == [-(1 + 0.5), -1.5 - 0.25, -1.75 - (1 + 0.5 * 1.5)]


@pytest.mark.parametrize("clips", [None, 3.0])
def test_what_is_wrong_does_not_count(clips):
    clipping = clips and Clipping(clips, Layout({"x": torch.zeros(2)}))
    method = plan(1.0, 2, clips=clipping)
    outer = OuterModel(method, slice(0, 2), torch.zeros(2))
    contributions = [Contribution(name, 1, 0, 0.0, 8) for name in "abc"]
    sound, broken = torch.tensor([1.0, 2.0]), torch.tensor([math.nan, 1.0])
    short = torch.zeros(5, dtype=torch.uint8)
    outer.step(0, contributions, [sound.view(torch.uint8), broken.view(torch.uint8), short])
    assert outer.phi.tolist() == [-1, -2]
    assert OwnFragment(method, outer.phi).encode(broken, outer.phi, torch.tensor(0)) is None


def test_a_message_that_names_places_outside_of_the_model_does_not_count():
    method = plan(1.0, 4, wire=TopK(0.5))
    outer = OuterModel(method, slice(0, 4), torch.zeros(4))
    sound = OwnFragment(method, outer.phi).encode(torch.tensor([0, 2.0, 3, 0]), outer.phi, None)
    contributions = [Contribution(name, 1, 0, 0.0, len(sound)) for name in "ab"]
    outer.step(0, contributions, [sound, torch.full_like(sound, 60)])
    assert outer.phi.tolist() == [0, 2, 3, 0]


def test_sites_count_by_their_steps_unless_all_tell_their_tokens():
    a, b = Contribution("a", 10, 1000, 0.0, 1), Contribution("b", 20, 4000, 0.0, 1)
    assert weights_of([a, b]) == [(1000**2 / 10) / (4000**2 / 20), 1]
    assert weights_of([a, b._replace(tokens=0)]) == [0.5, 1]


def test_parts_end_between_tensors():
    assert cut_between_tensors([4, 4, 2, 6], 1) == [slice(0, 16)]
    assert cut_between_tensors([4, 4, 2, 6], 2) == [slice(0, 8), slice(8, 16)]
    assert cut_between_tensors([10, 1, 1], 3) == [slice(0, 10), slice(10, 11), slice(11, 12)]


def test_of_many_who_create_a_file_one_succeeds(tmp_path):
    storage = Storage(tmp_path)
    with ThreadPoolExecutor(8) as pool:
        for name in map(str, range(20)):
            made = [
                *pool.map(lambda k, name=name: storage.create(f"a/{name}", b"%d" % k), range(8))
            ]
            assert sum(made) == 1
            assert storage.read(f"a/{name}") == b"%d" % made.index(True)


def test_files_of_strangers_are_ignored(tmp_path):
    files, folder = Files(str(tmp_path)), tmp_path / "part-0" / "0" / "000000"
    good = Contribution("home", 3, 0, 0.5, 4)
    files.write(0, 0, good, b"1234")
    for name, content in (
        ("home_3_0_0.5000_9", b"half"),  # still being written
        ("UP_3_0_0.5000_4", b"1234"),
        ("a_0_0_0.5000_4", b"1234"),  # no steps
        ("a_3_0_1e9_4", b"1234"),
        ("notes.txt", b""),
    ):
        (folder / name).write_bytes(content)
    assert files.look(0, 0).contributions == [good]
    assert files.close(0, 0, [good])
    assert not files.close(0, 0, [])
    assert files.closed(0, 0) == [good]


def sync_thread_of(files, site, number, over):
    """For a model of one number, whose pseudo-gradients have 4 bytes."""
    outer = OuterModel(plan(1.0, 1), slice(0, 1), torch.zeros(1))
    return SyncThread(files, site, [number], over, [outer]), outer


def test_a_contribution_of_another_size_is_not_read(tmp_path):
    files, good, large = (
        Files(str(tmp_path)),
        Contribution("a", 1, 0, 0.0, 4),
        Contribution("b", 1, 0, 0.0, 9),
    )
    sync_thread, _ = sync_thread_of(files, "c", 0, Bucket(str(tmp_path), grace_s=0))
    files.write(0, 0, large, b"too large")
    sync_thread.look(0)
    assert not sync_thread.is_closing(0)
    files.write(0, 0, good, b"1234")
    files.close(0, 0, [good, good, large])
    sync_thread.look(1)
    assert sync_thread.take(0) == Closed(0, [good], [b"1234"])


def test_a_round_closes_with_a_quorum_after_the_grace(tmp_path):
    """Two sync threads by hand, on a clock of their own."""
    files = Files(str(tmp_path))
    over = Bucket(str(tmp_path), grace_s=10, patience_s=60)
    sync_thread, _ = sync_thread_of(files, "a", 0, over)
    sync_thread.look(0)
    assert not sync_thread.is_closing(0)
    files.write(0, 0, Contribution("b", 1, 0, 0.0, 4), b"1234")
    sync_thread.look(5)
    assert sync_thread.is_closing(0)
    files.announce(0, 0, "c")
    sync_thread.look(20)  # the grace is over, but c has begun to send
    assert sync_thread.take(0) is None
    sync_thread.look(66)
    closed = sync_thread.take(0)
    assert closed is not None
    assert [contribution.site for contribution in closed.contributions] == ["b"]
    late, _ = sync_thread_of(files, "d", 0, over)
    late.look(0)
    assert late.take(0) == closed


def test_of_old_rounds_it_stays_known_who_took_part(tmp_path):
    """A site that was away takes the newest model, and never a part of a round."""
    files, contributions = Files(str(tmp_path)), [Contribution(site, 1, 0, 0.0, 4) for site in "bc"]
    _, outer = sync_thread_of(files, "a", 0, Bucket(str(tmp_path)))
    for number in range(32):
        for contribution in contributions:
            files.announce(0, number, contribution.site)
            files.write(0, number, contribution, b"1234")
        files.close(0, number, contributions)
        if number % 10 == 9:
            files.save(0, number + 1, outer.state | {"outer_model": torch.ones(1)})
    for number, kept in ((0, []), (9, []), (10, contributions)):
        assert files.look(0, number).contributions == kept
        assert files.closed(0, number) == contributions
    (tmp_path / "part-0" / "0" / "000012" / contributions[0].name).unlink()
    for number in (3, 12):
        away, _ = sync_thread_of(files, "a", number, Bucket(str(tmp_path)))
        away.look(0)
        skipped = away.take(0)
        assert isinstance(skipped, Skipped)
        assert (skipped.number, skipped.model["outer_model"].tolist()) == (30, [1])
        assert away.take(0) == Closed(30, contributions, [b"1234"] * 2)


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


@pytest.mark.slow
def test_a_site_that_was_away_for_long_comes_back(tmp_path):
    over = Bucket(str(tmp_path), grace_s=0.02, patience_s=0.1)
    options = {"algorithm": "local_sgd", "period": 10, "tells": True}
    sites = [Site(number, over, 3000, 0.001, **options) for number in range(2)]
    files, pid = Files(str(tmp_path)), sites[1].process.pid
    assert pid is not None
    with ThreadPoolExecutor(2) as pool:
        seen = [pool.submit(each.rounds) for each in sites]
        wait_for(lambda: files.look(0, 3).is_closed)
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_for(lambda: (files.newest(0) or 0) >= 60)
        finally:
            os.kill(pid, signal.SIGCONT)
        rounds = [each.result() for each in seen]
    assert check_rounds(rounds) > 60
    assert not rounds[1].keys() & {*range(20, 40)}
    assert sites[1].error < 0.3


def wait_for(condition, timeout_s=60):
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


@pytest.mark.system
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


@pytest.mark.system
@pytest.mark.skipif(s3.why_not() is not None, reason=str(s3.why_not()))
def test_sites_exchange_through_an_s3_server(tmp_path):
    options = {"algorithm": "streaming_diloco", "period": 40, "fragments": 1, "keep": 0.0}
    options |= {"outer": {"name": "diloco", "lr": 1.0, "momentum": 0.0}, "wire": {"name": "int8"}}
    over = Bucket("s3://sites/run", grace_s=1)
    with s3.server(tmp_path) as environment:
        sites = [
            Site(number, over, 300, pause_s, environment=environment, tells=True, **options)
            for number, pause_s in enumerate((0.02, 0.02, 0.05))
        ]
        seen = [each.rounds() for each in sites]
    assert check_rounds(seen) >= 4
    assert all(each.error < 0.3 for each in sites)


def test_watch_tells_who_is_missing(tmp_path):
    files, said = Files(str(tmp_path)), []
    files.begin({"the model": "1"})
    assert is_bucket(str(tmp_path))
    for number, sites in enumerate(("ab", "a")):
        contributions = [Contribution(site, 10, 500, 2.5, 1) for site in sites]
        for contribution in contributions:
            files.write(0, number, contribution, b"x")
        files.close(0, number, contributions)

    def wait():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        watch_sites(str(tmp_path), said.append, wait)
    assert said == [
        "round 1: 2 sites, 20 steps, 1,000 tokens, loss 2.5",
        "round 2: 1 site, 10 steps, 500 tokens, loss 2.5; without b",
    ]


@pytest.mark.usefixtures("alone")
def test_the_model_of_all_has_the_last_steps(tmp_path, caplog):
    """A site ends in the middle of a period. If a quorum is missing, it does not wait for long."""
    for quorum, has_them in ((1, True), (2, False)):
        torch.manual_seed(0)
        model = nn.Linear(2, 1, bias=False)
        own = torch.optim.SGD(model.parameters(), lr=0.1)
        over = Bucket(str(tmp_path / str(quorum)), quorum=quorum, grace_s=0.1)
        optimizer = decentral.wrap(model, own, "local_sgd", over=over, period=4)
        for _ in range(6):
            optimizer.zero_grad()
            model(torch.ones(1, 2)).sum().backward()
            optimizer.step()
        trained = model.weight.tolist()[0]
        optimizer.close()
        with optimizer.averaged():
            common = model.weight.tolist()[0]
        assert (common == pytest.approx(trained)) == has_them
        assert ("too few others" in caplog.text) != has_them


@pytest.mark.slow
@pytest.mark.usefixtures("alone")
def test_a_site_waits_for_its_last_round_if_sending_takes_longer_than_the_grace(
    tmp_path, monkeypatch, caplog
):
    def slowly(act):
        return lambda *arguments: time.sleep(0.2) or act(*arguments)

    model = nn.Linear(2, 1)
    optimizer = joined(tmp_path, model)
    for name in ("write", "look"):
        monkeypatch.setattr(Files, name, slowly(getattr(Files, name)))
    take_step(model, optimizer)
    trained = model.weight.clone()
    optimizer.average()
    torch.testing.assert_close(model.weight, trained)
    assert "too few others" not in caplog.text


@pytest.mark.usefixtures("alone")
def test_a_site_ends_although_the_bucket_is_away(tmp_path, monkeypatch):
    def away(*_):
        raise StorageError("no way to it")

    model = nn.Linear(2, 1)
    own = torch.optim.SGD(model.parameters(), lr=0.1)
    over = Bucket(str(tmp_path), grace_s=0.1, patience_s=0.3)
    optimizer = decentral.wrap(model, own, "local_sgd", over=over, period=4)
    monkeypatch.setattr(Files, "write", away)
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    began = time.monotonic()
    optimizer.close()
    assert time.monotonic() - began < 20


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
        ("run.json", json.dumps({"format": 2}).encode(), "has format 2"),
        ("start", b"text", "holds no tensors"),
        ("start", bytes(2 * 10**6), "more than 1000012 bytes"),
        ("start", save_tensors({"model": torch.ones(1)}), "other tensors"),
        ("start", save_tensors({"model": torch.full((3,), math.nan)}), "not finite"),
        ("part-0/models/000010", save_tensors({"other": torch.ones(3)}), "other tensors"),
    ],
    ids=range(7),
)
def test_a_site_does_not_join_a_run_with_broken_files(tmp_path, name, content, said):
    joined(tmp_path, nn.Linear(2, 1)).close()
    (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / name).write_bytes(content)
    with pytest.raises(UserError, match=f"over: .*{said}"):
        joined(tmp_path, nn.Linear(2, 1))


@pytest.mark.parametrize("url", ["s3://key:secret@bucket/run", "az://bucket/run?sig=secret"])
def test_a_url_with_credentials_is_refused_and_not_shown(url):
    with pytest.raises(UserError, match="without a password") as error:
        Files(url)
    assert "secret" not in str(error.value)


@pytest.mark.usefixtures("alone")
def test_what_sites_cannot_do_is_refused(tmp_path):
    with pytest.raises(UserError, match="buffers: stay at each site"):
        joined(tmp_path, nn.BatchNorm1d(2))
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
def test_a_site_that_starts_again_keeps_its_optimizer_and_takes_the_model_of_all(tmp_path):
    model = nn.Linear(2, 1)
    optimizer = joined(tmp_path, model, torch.optim.Adam)
    take_step(model, optimizer)
    trained = model.weight.clone()
    optimizer.average()  # which contributes this step
    again = nn.Linear(2, 1)
    own = torch.optim.Adam(again.parameters(), lr=0.1)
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
    files = Files(str(tmp_path / "bucket"))
    assert [files.closed(0, number)[0].steps for number in range(4)] == [4, 2, 4, 1]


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
