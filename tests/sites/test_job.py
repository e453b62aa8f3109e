"""A whole job through a bucket: its data, its schedule, its end, its result, and the way back."""

import itertools
import json
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import decentral
from decentral import Bucket, RunError, UserError
from decentral.cli.tools.watch_sites import watch_sites
from decentral.sites.overview import Overview
from decentral.utils.messages import sent_to
from decentral.wrapper.site.start import ensure_process_group
from tests.helpers.command_line import call
from tests.helpers.processes import run_on_ranks

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("site_folder")]


class Script:
    """The script of a site. seen: its samples. rates: the learning rate of each step."""

    def __init__(self, method="diloco", period=5, share=lambda model: model, more=(), **over):
        torch.manual_seed(0)
        self.bare = nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.Linear(4, 4), nn.Linear(4, 1))
        self.model, self.seen, self.rates = share(self.bare), [], []
        own, over = (
            torch.optim.SGD(self.model.parameters(), lr=0.1),
            Bucket(**{"url": "run"} | over),
        )
        self.optimizer = decentral.wrap(
            self.model, own, method, period=period, over=over, **dict(more)
        )

    def step(self, batch, **told):
        self.seen += batch.tolist()
        self.rates.append(self.optimizer.param_groups[0]["lr"])
        loss = (self.model(batch.reshape(-1, 1) / 1000) - 1).square().mean()
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step(loss=loss, **told)

    def train(self, size=4, steps=None, scheduler=None, pause_s=0.0, samples=5000, **told):
        loader = DataLoader(range(samples), batch_size=size, shuffle=True)
        for batch in itertools.islice(self.optimizer.batches(loader, scheduler=scheduler), steps):
            self.step(batch, **told)
            time.sleep(pause_s)
        return self

    def weights(self):
        return {name: p.tolist() for name, p in self.bare.named_parameters()}

    def common(self):
        with self.optimizer.averaged():
            return self.weights()


def rounds(url="run"):
    overview = Overview(url)
    overview.update()
    return overview.rounds[0]


def exported(capsys, *options, url="run"):
    call(capsys, "export", url, "--out", "out/model.safetensors", *options)
    return {name: t.tolist() for name, t in load_file("out/model.safetensors").items()}


@pytest.mark.parametrize("method", ["diloco", "streaming_diloco"])
@pytest.mark.smoke
def test_sites_share_the_samples_and_end_together_with_the_model_that_is_exported(method, capsys):
    more = {"fragments": 2, "delay": 0} if method == "streaming_diloco" else {}
    first = Script(method, 6, more=more, total_steps=150).train(steps=8)
    first.optimizer.close()  # and starts again
    scripts = [Script(method, 6, more=more, total_steps=150) for _ in range(3)]
    with ThreadPoolExecutor(3) as pool:
        sizes, pauses_s = (4, 4, 3), (0.01, 0.01, 0.03)
        [*pool.map(lambda s, n, p: s.train(n, pause_s=p), scripts, sizes, pauses_s)]
    seen = [sample for script in (first, *scripts) for sample in script.seen]
    assert len(seen) == len({*seen})
    assert seen != sorted(seen)
    assert rounds()[-1].head.steps >= 150 > rounds()[-2].head.steps
    assert all(script.optimizer.is_finished for script in scripts)
    assert [script.weights() for script in scripts] == [exported(capsys)] * 3
    late = Script(method, 6, more=more).train()
    assert (late.seen, late.weights()) == ([], scripts[0].weights())


def test_one_site_takes_exactly_the_steps_of_the_run_and_each_sample_once_in_an_epoch():
    script = Script(total_steps=23).train(size=2, samples=20)
    assert len(script.rates) == rounds()[-1].head.steps == 23
    assert sorted(script.seen[:20]) == sorted(script.seen[20:40]) == [*range(20)]
    assert script.seen[:20] != script.seen[20:40]
    with pytest.raises(UserError, match="the run has reached its end"):
        script.step(torch.ones(1))


SCHEDULERS = {
    "cosine": lambda o: torch.optim.lr_scheduler.CosineAnnealingLR(o, 30),
    "one cycle": lambda o: torch.optim.lr_scheduler.OneCycleLR(o, 0.1, 30, cycle_momentum=False),
    "lambda": lambda o: torch.optim.lr_scheduler.LambdaLR(o, lambda step: 1 - step / 30),
    "chained": lambda o: torch.optim.lr_scheduler.ChainedScheduler([SCHEDULERS["cosine"](o)]),
    "function": lambda o: lambda share: 1 - share,
}


@pytest.mark.parametrize("make", SCHEDULERS.values(), ids=SCHEDULERS)
def test_the_learning_rate_follows_the_run_also_at_a_late_site_and_after_a_rollback(make, capsys):
    plain = torch.optim.SGD([torch.zeros(1)], lr=0.1)
    scheduler = (SCHEDULERS["lambda"] if make is SCHEDULERS["function"] else make)(plain)
    expected = [plain.param_groups[0]["lr"]]
    for _ in range(29):
        plain.step(), scheduler.step()
        expected.append(plain.param_groups[0]["lr"])
    first = Script(total_steps=30, delay=0)
    first.train(steps=12, scheduler=make(first.optimizer)).optimizer.close()
    late = Script(delay=0)
    batches = late.optimizer.batches(torch.tensor, scheduler=make(late.optimizer))
    for batch in itertools.islice(batches, 5):
        late.step(batch.reshape(1))
    call(capsys, "rollback", "run", "--round", "1")
    for batch in batches:
        late.step(batch.reshape(1))
    assert first.rates + late.rates[:5] == pytest.approx(expected[:17])
    assert late.rates[-25:] == pytest.approx(expected[5:])


@pytest.mark.parametrize(
    ("other", "told"),
    [
        (DataLoader(range(5000), 4, shuffle=True), None),
        (
            DataLoader(range(4999), 4, shuffle=True),
            "4,999 samples, but the run has also used 5,000",
        ),
        (DataLoader(range(5000), 4), "has shuffle=False, but the run began with shuffle=True"),
        (lambda number: torch.tensor([number]), "from a function, but the run has also used 5,000"),
    ],
    ids=["same", "size", "shuffle", "function"],
)
def test_a_site_with_other_data_is_told(other, told, caplog):
    Script(total_steps=9).train(steps=2).optimizer.close()
    late = Script()
    for batch in late.optimizer.batches(other):
        late.step(batch)
    assert [told in message for message in caplog.messages] == ([True] if told else [])


def test_the_first_site_is_told_of_other_data_too(caplog):
    first = Script(total_steps=200)
    for step, batch in enumerate(first.optimizer.batches(DataLoader(range(5000), 4))):
        first.step(batch)
        if step == 0:
            Script(grace_s=0).train(steps=1, samples=4999).optimizer.close()
    assert "trains on 5,000 samples, but the run has also used 4,999" in caplog.text


WRAPPERS = {
    "plain": lambda model: model,
    "compiled": lambda model: torch.compile(model, backend="eager"),
    "ddp": DistributedDataParallel,
    "compiled ddp": lambda model: torch.compile(DistributedDataParallel(model), backend="eager"),
    "checkpointed": lambda model: nn.Sequential(*map(checkpoint_wrapper, model)),
}


@pytest.mark.parametrize("wrapped", WRAPPERS.values(), ids=WRAPPERS)
def test_export_has_the_keys_of_the_plain_model_or_names_the_missing_ones(wrapped, capsys):
    ensure_process_group()
    plain = nn.Sequential(
        nn.utils.parametrizations.spectral_norm(nn.Linear(2, 2)), nn.BatchNorm1d(2)
    )
    plain[1].register_buffer("constant", torch.ones(1), persistent=False)
    model = wrapped(plain)
    own = torch.optim.SGD(model.parameters())
    decentral.wrap(model, own, "diloco", period=2, over="run").close()
    assert "lacks" not in call(capsys, "export", "run")
    plain.load_state_dict(load_file("model.safetensors"), strict=True)
    next(Path("run").glob("*/buffers.safetensors")).unlink()  # as in a bucket of 0.14
    said = " ".join(call(capsys, "export", "run").split())
    missing, unexpected = plain.load_state_dict(load_file("model.safetensors"), strict=False)
    buffers = [key for key in plain.state_dict() if key not in dict(plain.named_parameters())]
    assert (unexpected, {*missing} - {*buffers}, len(buffers)) == ([], set(), 5)
    assert f"lacks the buffers {', '.join(buffers)}, which" in said
    assert "before torch.compile" in said
    next(Path("run").glob("*/buffers.json")).unlink()  # as in a bucket of an earlier release
    assert "does not record whether" in " ".join(call(capsys, "export", "run").split())


def test_a_run_may_end_after_its_tokens():
    with pytest.raises(UserError, match="each step must report its tokens"):
        Script(total_tokens=1e3).train()
    script = Script(total_tokens=1000).train(tokens=torch.tensor(64.0))
    assert (len(script.rates), rounds()[-1].head.tokens) == (16, 1024)


def test_mistakes_in_a_job_are_refused():
    with pytest.raises(UserError, match="needs a run with an end"):
        Script(url="endless").train()
    script = Script(total_steps=10)
    with pytest.raises(UserError, match="total_steps is 10 there but 20 here"):
        Script(total_steps=20)
    with pytest.raises(UserError, match="a dataset with indices"):
        script.optimizer.batches(DataLoader(range(9), sampler=[1, 2]))
    with pytest.raises(UserError, match="scheduler: must be"):
        script.train(scheduler=torch.optim.lr_scheduler.ReduceLROnPlateau(script.optimizer))
    for tokens in (-1, torch.ones(2), float("nan")):
        with pytest.raises(UserError, match="tokens: must be one number"):
            script.step(torch.ones(1), tokens=tokens)
    scheduler = SCHEDULERS["cosine"](script.optimizer)
    batches = script.optimizer.batches(torch.tensor, scheduler=scheduler)
    script.step(next(batches).reshape(1))
    scheduler.step()
    with pytest.raises(UserError, match=r"remove scheduler.step\(\)"):
        next(batches)
    for wrong in (
        {"total_steps": 1.5},
        {"total_steps": "9"},
        {"total_steps": 1, "total_tokens": 1},
    ):
        with pytest.raises(UserError, match=r"over\.total_"):
            Bucket("run", **wrong)
    model = nn.Linear(1, 1)
    peers = decentral.wrap(model, torch.optim.SGD(model.parameters()), "diloco", period=2)
    for use in (peers.close, lambda: peers.batches(torch.tensor), lambda: peers.step(tokens=3)):
        with pytest.raises(UserError, match="only sites with a bucket"):
            use()


def of_two_processes(rank, url, how):
    share = DistributedDataParallel if how == "ddp" else lambda model: model
    script = Script(url=url, total_steps=12, share=share, delay=0).train()
    return script.seen, script.weights()


def test_the_processes_of_a_site_get_different_samples_with_or_without_ddp(tmp_path, capsys):
    found = {
        how: run_on_ranks(2, of_two_processes, str(tmp_path / how), how) for how in ("ddp", "no")
    }
    (first, weights), (second, others) = found["ddp"]
    assert len({*first, *second}) == 2 * 12 * 4
    assert weights == others == exported(capsys, url="ddp")
    torch.testing.assert_close(found["no"][1][1], weights)


@pytest.mark.parametrize(
    ("method", "more"),
    [
        ("diloco", {}),
        ("isoloco", {}),
        ("streaming_diloco", {"fragments": 1, "wire": {"name": "int4"}}),
        ("streaming_diloco", {"fragments": 1, "bits": 4}),
    ],
)
def test_export_and_rollback_have_the_model_of_each_round(method, more, capsys):
    script, models = Script(method, 2, more=more | {"delay": 0} if more else {}, delay=0), []
    for step in range(26):
        models += [script.common()] if step % 2 == 0 else []
        script.step(torch.tensor([100.0 * step, 7.0]))
    files = sorted(os.walk("run"))
    assert exported(capsys) == script.common()
    assert [exported(capsys, "--round", f"{n}") for n in (0, 3, 12)] == [*models[:4:3], models[12]]
    assert [top for top, *_ in sorted(os.walk("run"))] == [top for top, *_ in files]
    newest = script.common()
    call(capsys, "rollback", "run", "--round", "3")
    while script.common() == newest:  # it trains on while it downloads
        script.step(torch.ones(1))
    assert script.common() == exported(capsys) == models[3]
    assert "must be 0 to 14" in call(capsys, "export", "run", "--round", "15", code=2)
    assert ".safetensors" in call(capsys, "export", "run", "--out", "model.pt", code=2)


def test_export_runs_no_code_that_a_bucket_names_and_knows_its_memory(tmp_path, capsys):
    Script().optimizer.close()
    run = tmp_path / "run" / "run.json"
    run.write_text(run.read_text().replace('"diloco"', '"os:abort"'))
    assert "a custom method" in call(capsys, "export", "run", code=2)
    run.write_text(run.read_text().replace("[4,4]", "[4000000,4000000]"))
    assert "requires memory for 4 models of 64 TB" in call(capsys, "export", "run", code=2)


def test_a_site_whose_work_cannot_get_in_keeps_its_model_in_a_file(tmp_path):
    script = Script(patience_s=0.2, site="home")
    (tmp_path / "run").rename("elsewhere")
    (tmp_path / "run").touch()
    script.step(torch.ones(1))
    own = script.weights()
    with pytest.raises(RunError, match=r"not in the common model: cannot .* keeps its own model"):
        script.optimizer.close()
    [kept] = tmp_path.glob("home-*.safetensors")
    assert script.common() == {name: t.tolist() for name, t in load_file(kept).items()} == own


@pytest.mark.parametrize(("offset", "warns"), [(0, True), (1, False)])
def test_sites_with_the_same_batches_are_told_also_if_their_steps_differ(offset, warns, caplog):
    scripts = [Script(period=100, quorum=2) for _ in range(2)]
    for number, script in enumerate(scripts):
        for step in range(2 + number):
            script.step(torch.tensor([100.0 * (step + offset * number)]))
    with ThreadPoolExecutor(2) as pool:
        [*pool.map(lambda script: script.optimizer.close(), scripts)]
    assert ("seem to train on the same batches" in caplog.text) == warns


def test_watch_and_report_show_each_site_and_who_does_not_count(tmp_path, capsys):
    Script(total_steps=100, site="home", delay=0).train(steps=10).optimizer.close()
    wild = Script(site="wild", delay=0)
    for _ in range(5):
        wild.step(torch.tensor([1e7]))
        wild.bare[0].bias.data += 1000
    wild.optimizer.strategy.machine.beat()
    said = []

    def wait():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), sent_to(said.append):
        watch_sites("run", wait)
    assert (
        said[2] == "round 3: 0 sites, 0 steps, loss nan; without home; left out as too large: wild"
    )
    head, home, other, why, progress = said[3:]
    assert head.split()[:4] == ["site", "loss", "rounds", "steps"]
    assert home.split()[2:6] == ["2", "of", "3", "10"]
    assert home.endswith("264 B  has ended")
    assert other.endswith("is alive, but does not count")
    assert why.startswith("wild: its pseudo-gradient of round 3")
    assert progress == "the run has 10 of 100 steps (10%)"
    call(capsys, "report", "run", "--no-figures")
    page = (tmp_path / "report" / "report.html").read_text()
    assert all(words in page for words in ("10 of 100 steps", "2 of 3", "does not count", "264 B"))
    assert decentral.figure("run").axes[0].get_ylabel().startswith("workers' loss")


FAILS = """
import os, torch, decentral
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
optimizer = decentral.wrap(model, optimizer, "diloco", period=1, over="run")
os.rename("run", "elsewhere"), open("run", "w")
model(torch.ones(1)).backward()
optimizer.step()
raise MemoryError
"""


@pytest.mark.nightly
def test_a_script_that_fails_while_the_bucket_is_away_ends_and_says_what_is_missing():
    done = subprocess.run(
        [sys.executable, "-c", FAILS], capture_output=True, text=True, timeout=200
    )
    assert done.returncode == 1
    assert "its last 1 steps may not be in the common model" in done.stderr


def in_a_trainer(rank, folder, label, stops_at=None, more=(), resumes=None, **total):
    """Returns the samples, the learning rates, and the model at the end.

    more: further arguments of the trainer.
    """
    from transformers import Trainer, TrainerCallback, TrainingArguments

    import decentral.hf

    seen, rates = [], []

    class Regression(nn.Linear):
        def forward(self, input_ids):
            seen.extend(input_ids[:, 0].tolist())
            return {"loss": (super().forward(input_ids / 1000) - 1).square().mean()}

    class Looks(TrainerCallback):
        def on_pre_optimizer_step(self, *_, optimizer, **__):
            rates.append(optimizer.param_groups[0]["lr"])

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= state.global_step == stops_at

    model, data = Regression(2, 1), [{"input_ids": torch.tensor([n, 1])} for n in range(999)]
    over = Bucket(f"{folder}/run", site=label, **total)
    options = {"use_cpu": True, "disable_tqdm": True, "save_strategy": "no", "learning_rate": 0.1}
    options |= {"max_steps": 20, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    callbacks = [decentral.hf.Average("diloco", period=4, over=over), Looks()]
    arguments = TrainingArguments(f"{folder}/{label}", **options | dict(more))
    trainer = Trainer(
        model, arguments, train_dataset=data, eval_dataset=data[:2], callbacks=callbacks
    )
    trainer.train(resume_from_checkpoint=resumes)
    return seen, rates, {name: p.tolist() for name, p in model.named_parameters()}


def trainers(rank, folder, total):
    return [in_a_trainer(rank, folder, *each, **total) for each in (("a", 6), ("b",), ("c",))]


@pytest.mark.system
@pytest.mark.parametrize("total", [{"total_steps": 20}, {"total_tokens": 160}], ids=str)
def test_the_trainer_takes_data_schedule_and_end_from_the_run(tmp_path, total, capsys):
    pytest.importorskip("transformers")
    [(first, second, late)] = run_on_ranks(1, trainers, tmp_path, total)
    assert len({*first[0], *second[0]}) == 20 * 4
    assert first[1] + second[1] == pytest.approx([0.1 * (1 - step / 20) for step in range(20)])
    assert late == ([], [], second[2])
    assert second[2] == exported(capsys)
    assert all(0 < each.loss < 9 for closed in rounds() for each in closed.counted)


def in_a_run_of_20_steps(rank, folder, *arguments):
    """Returns the learning rates, and the warnings of the callback."""
    with mock.patch("decentral.wrapper.hf.warn") as warn:
        _, rates, _ = in_a_trainer(rank, folder, *arguments, total_steps=20)
    return rates, " ".join(each.args[0] % each.args[1:] for each in warn.call_args_list)


@pytest.mark.system
def test_a_trainer_that_resumes_after_a_rollback_follows_the_run_and_says_if_it_ends_early(
    tmp_path, capsys
):
    pytest.importorskip("transformers")
    saves = {"save_strategy": "steps", "save_steps": 16}
    [(_, said)] = run_on_ranks(1, in_a_run_of_20_steps, tmp_path, "a", 16, saves)
    assert "max_steps" not in said
    call(capsys, "rollback", "run", "--round", "1")
    [(rates, said)] = run_on_ranks(1, in_a_run_of_20_steps, tmp_path, "a", None, saves, True)
    assert rates == pytest.approx([0.1 * (1 - step / 20) for step in range(4, 8)])
    assert "max_steps=20 local steps, but the run is not over" in said


@pytest.mark.system
def test_a_trainer_evaluates_and_saves_the_model_with_which_the_run_ends(tmp_path, capsys):
    pytest.importorskip("transformers")
    run_on_ranks(1, in_a_run_of_20_steps, tmp_path, "a", 6)
    more = {"save_strategy": "steps", "save_steps": 10, "eval_strategy": "steps", "eval_steps": 10}
    [(_, said)] = run_on_ranks(1, in_a_run_of_20_steps, tmp_path, "b", None, more)
    assert "max_steps" not in said
    last = tmp_path / "b" / "checkpoint-14"
    saved = load_file(last / "model.safetensors")
    assert {name: tensor.tolist() for name, tensor in saved.items()} == exported(capsys)
    history = json.loads((last / "trainer_state.json").read_text())["log_history"]
    assert [row["step"] for row in history if "eval_runtime" in row] == [10, 14]
