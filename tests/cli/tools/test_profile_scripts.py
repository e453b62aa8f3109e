"""`decentral profile` on scripts that know nothing of it, and the lines that it prints, pasted in.

Processes play machines. What is measured in seconds is replaced before anything is decided.
"""

import json
import logging
import os
import re
import runpy
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from decentral.cli.tools.plan.advice import Codec
from decentral.cli.tools.profile.loops import changes
from decentral.cli.tools.profile.measurements import Link, Loop, Measurements
from decentral.cli.tools.profile.script import WORLD_SIZES, profile
from decentral.cli.tools.profile.verdict import decide
from decentral.errors import RunError, UserError
from tests.helpers.command_line import call
from tests.helpers.processes import run_on_ranks, torchrun_environment
from tests.helpers.runs import TORCHRUN, python

pytestmark = pytest.mark.slow

STEPS = 25  # the last one ends no period
MODEL = """
import contextlib, os, sys
import torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP

torch.manual_seed(0)
net = nn.Sequential(nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
torch.manual_seed(int(os.environ["RANK"]))
weights = []  # before each step
def batch():
    return torch.randn(4, 3)
"""
SIZE = 4 * (20 + 10 + 6 + 10)  # with BatchNorm's statistics
PLAIN = f"""{MODEL}
# BEFORE
model = DDP(net)
optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
# FIRST
try:
    for step in range({STEPS}):
        weights.append(net[0].weight.detach().clone())
        optimizer.zero_grad()
        model(batch()).square().mean().backward()
        optimizer.step()
finally:
    torch.save(weights, f"weights{{os.environ['RANK']}}.pt")
# SECOND
"""
BACKWARD = "model(batch()).square().mean().backward()"
SGD = "optimizer = torch.optim.SGD(net.parameters(), lr=0.1)"


def plain(*replacements):
    source = PLAIN
    for old, new in zip(replacements[::2], replacements[1::2], strict=True):
        assert source.count(old) == 1
        source = source.replace(old, new)
    return source


LOOPS = {
    "plain": PLAIN,
    "no_sync": plain(BACKWARD, f"with model.no_sync(): {BACKWARD}\n        {BACKWARD}"),
    "accumulation": plain(BACKWARD, f"for _ in range(3): {BACKWARD}"),
    "flags": plain(
        BACKWARD, f"for n in range(3): model.require_backward_grad_sync = n == 2; {BACKWARD}"
    ),
    "closure": plain(BACKWARD, "pass", "optimizer.step()", f"optimizer.step(lambda: {BACKWARD})"),
    "evaluation": plain(BACKWARD, f"with torch.no_grad(): model(batch())\n        {BACKWARD}"),
    "compiled": plain("DDP(net)", "torch.compile(DDP(net), backend='eager')"),
    # One worker skips a step when DDP is off. The all-reduce keeps the workers in step.
    "scaler": plain(
        "# BEFORE",
        "scaler = torch.amp.GradScaler('cpu', init_scale=2.0)",
        BACKWARD,
        "skips = step == 18 and dist.get_rank() == 1; dist.all_reduce(torch.ones(1))\n"
        "        scaler.scale(model(batch()).square().mean() * (1e39 if skips else 1)).backward()",
        "optimizer.step()",
        "scaler.step(optimizer); scaler.update()",
    ),
}
TRAINERS = {
    "transformers": f"""{MODEL}
from transformers import Trainer, TrainingArguments

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net
    def forward(self, x, labels, **others):
        return (self.net(x).square().mean(),)

data = [dict(x=x, labels=0) for x in torch.randn(99, 3)]
arguments = TrainingArguments(
    "out", max_steps={STEPS}, gradient_accumulation_steps=2, save_steps=20, use_cpu=True,
    report_to="none", disable_tqdm=True, dataloader_drop_last=True,
)
trainer = Trainer(Model(), arguments, train_dataset=data)
# FIRST
trainer.train()
""",
    "accelerate": f"""{MODEL}
from accelerate import Accelerator

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
model, optimizer = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1))
# FIRST
for _ in range(2 * {STEPS}):
    with accelerator.accumulate(model):
        accelerator.backward(model(batch()).square().mean())
        optimizer.step()
        optimizer.zero_grad()
# SECOND
""",
    "lightning": f"""{MODEL}
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net
    def training_step(self, x):
        return self.net(x).square().mean()
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)

trainer = lightning.Trainer(
    accelerator="cpu", strategy="ddp", num_nodes=2, devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_steps={STEPS}, accumulate_grad_batches=2, logger=False, enable_progress_bar=False,
)
# FIRST
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(160, 3), 4))
""",
    "fabric": f"""{MODEL}
import lightning

devices = int(os.environ["LOCAL_WORLD_SIZE"])
fabric = lightning.Fabric(accelerator="cpu", strategy="ddp", num_nodes=2, devices=devices)
fabric.launch()
model, optimizer = fabric.setup(net, torch.optim.SGD(net.parameters(), lr=0.1))
# FIRST
for _ in range({STEPS}):
    optimizer.zero_grad()
    fabric.backward(model(batch()).square().mean())
    optimizer.step()
# SECOND
""",
}


def on_machine(rank, processes, folder, act, *arguments):
    """What `act` returns in a process that torchrun might have started, which it leaves as it
    was."""
    world = torch.distributed.get_world_size()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", os.environ | torchrun_environment(rank, world, processes))
        for owner, name in (sys, "argv"), (sys, "path"), (logging.root, "handlers"):
            patch.setattr(owner, name, [*getattr(owner, name)])
        patch.chdir(folder)
        try:
            return act(*arguments)
        finally:
            if state := sys.modules.get("accelerate.state"):
                state.AcceleratorState._reset_state(True)
                state.GradientState._reset_state()


def measure(steps):
    lines = []
    try:
        return profile("train.py", [], False, steps, lines.append), "\n".join(lines)
    except (UserError, RunError) as error:
        return f"{type(error).__name__}: {error}", "\n".join(lines)


def profiled(folder, source, processes=1, steps=STEPS, machines=2):
    """The measurements or the error, which are the same on all ranks, and what the first said."""
    (folder / "train.py").write_text(source)
    results = run_on_ranks(machines * processes, on_machine, processes, folder, measure, steps)
    assert all(result == results[0][0] for result, _ in results)
    return results[0]


def train():
    """The model at the end, and whether the script has used a method."""
    names = runpy.run_path("faster.py", run_name="__main__")
    return names["net"][0].weight.tolist(), "decentral" in names


def train_as_advised(folder, source, measured, bits=None):
    """Paste in the lines for DiLoCo or for `bits`, and check that all ranks end with one model."""
    codecs = tuple(Codec(c.bits, c.size, 0.0) for c in measured.codecs if c.bits == bits)
    link = (
        Link(100.0, 1.0) if bits is None else Link(0.0, measured.size * 8e-9 / measured.processes)
    )
    slow = replace(measured, ddp_s=2.0, local_s=(0.1, 0.1), link=link, codecs=codecs)
    advice = decide(slow if bits is None else replace(slow, diloco_refusal="")).advice
    assert advice.candidate.bits == bits
    for place, change in zip(("FIRST", "SECOND"), changes(slow, advice.candidate), strict=False):
        source = source.replace(f"# {place}", "\n".join(change.lines))
    (folder / "faster.py").write_text(source)
    ranks = 2 * measured.processes
    results = run_on_ranks(ranks, on_machine, measured.processes, folder, train)
    assert results == [(results[0][0], True)] * ranks


def steps_apart(folder, a, b):
    """For each step, whether two ranks began it with different weights."""
    one, other = (torch.load(folder / f"weights{rank}.pt") for rank in (a, b))
    return [not torch.equal(x, y) for x, y in zip(one, other, strict=True)]


@pytest.mark.parametrize("name", LOOPS)
@pytest.mark.nightly_except("no_sync", "accumulation")
def test_a_loop_trains_with_ddp_and_then_without(name, tmp_path):
    measured, said = profiled(tmp_path, LOOPS[name])
    assert isinstance(measured, Measurements), measured
    assert measured.loop == Loop("plain", STEPS, has_scaler=name == "scaler")
    assert (measured.machines, measured.processes, measured.size) == (2, 1, SIZE)
    assert [codec.bits for codec in measured.codecs if codec.seconds > 0] == [8, 4, 2, 1]
    assert measured.diloco_refusal is None
    assert measured.averages == (3 if name == "accumulation" else 1)
    assert measured.collectives == (name == "scaler")
    timed, local = map(int, re.findall(r"timing (\d+)", said))  # fewer on a very busy machine
    assert steps_apart(tmp_path, 0, 1) == [False] * (4 + timed + 1) + [True] * (2 + local)
    assert f"after step {4 + timed}," in " ".join(said.split())
    assert "created: weights0.pt" in said


@pytest.mark.parametrize("processes", [1, 2])
@pytest.mark.nightly_except("2")
def test_ddp_stays_inside_a_machine_also_with_the_printed_lines(processes, tmp_path):
    measured, _ = profiled(tmp_path, PLAIN, processes)
    assert (measured.machines, measured.processes, measured.workers) == (2, processes, 2)
    assert measured.collectives == 0
    for _ in "profiled", "as advised":
        assert not any(steps_apart(tmp_path, 0, processes - 1))
        assert steps_apart(tmp_path, 0, processes)[-1]
        train_as_advised(tmp_path, PLAIN, measured)
    train_as_advised(tmp_path, PLAIN, measured, bits=2)
    assert not any(steps_apart(tmp_path, 0, processes))


def test_a_script_with_zero_is_advised_to_quantize_but_never_to_use_diloco(tmp_path):
    zero = (
        "from torch.distributed.optim import ZeroRedundancyOptimizer\n"
        "optimizer = ZeroRedundancyOptimizer(net.parameters(), torch.optim.SGD, lr=0.1)"
    )
    measured, _ = profiled(tmp_path, plain(SGD, zero))
    assert "ZeroRedundancyOptimizer communicates" in measured.diloco_refusal
    assert measured.collectives >= 1
    assert [option.candidate.bits for option in decide(measured).remedies] == [8, 4, 2, 1]
    train_as_advised(tmp_path, plain(SGD, zero), measured, bits=2)


@pytest.mark.system
def test_diloco_is_not_advised_if_lightnings_callback_would_refuse_it(tmp_path):
    # An unused layer, because on CPUs a SyncBatchNorm can neither train nor be wrapped in DDP.
    added = "def on_train_start(self):\n        self.norm = nn.SyncBatchNorm(3, affine=False)\n    "
    source = TRAINERS["lightning"].replace("def training_step", f"{added}def training_step")
    measured, _ = profiled(tmp_path, source, steps=None)
    assert "SyncBatchNorm would connect the ranks [0, 1]" in measured.diloco_refusal


def test_two_optimizers_of_one_model_take_one_step(tmp_path):
    two = (
        "optimizer1, optimizer2 = (torch.optim.SGD(p.parameters(), lr=0.1) for p in (net[0],"
        " net[1:])); optimizer = net"
    )
    steps = "optimizer1.step(); optimizer2.step()"
    measured, said = profiled(tmp_path, plain(SGD, two, "optimizer.step()", steps))
    assert measured.loop.optimizers == 2
    assert len(steps_apart(tmp_path, 0, 1)) == 7 + sum(map(int, re.findall(r"timing (\d+)", said)))
    train_as_advised(tmp_path, plain(SGD, two), measured)


@pytest.mark.parametrize(
    "processes",
    [pytest.param(1, marks=pytest.mark.system), pytest.param(2, marks=pytest.mark.nightly)],
)
@pytest.mark.parametrize("kind", TRAINERS)
@pytest.mark.nightly_except("transformers-1")
def test_a_trainer_is_recognised_and_trains_with_the_printed_lines(kind, processes, tmp_path):
    knows_steps = kind in ("transformers", "lightning")
    measured, said = profiled(tmp_path, TRAINERS[kind], processes, None if knows_steps else STEPS)
    assert isinstance(measured, Measurements), measured
    assert (measured.loop, measured.size) == (Loop(kind, STEPS), SIZE)
    assert measured.collectives < 1  # some for a checkpoint
    assert measured.averages == 1
    assert ("checkpoint" in said) == knows_steps
    train_as_advised(tmp_path, TRAINERS[kind], measured)
    train_as_advised(tmp_path, TRAINERS[kind], measured, bits=2)


SCALED = {  # with a GradScaler as on a GPU; and the model set up without the optimizer
    "accelerate": (
        "accelerator.scaler = torch.amp.GradScaler('cpu', init_scale=2.0)",
        "accelerator.prepare(net)",
    ),
    "fabric": (
        "fabric.strategy.precision = lightning.fabric.plugins.MixedPrecision("
        "'16-mixed', 'cpu', torch.amp.GradScaler('cpu', init_scale=2.0))",
        "fabric.setup(net)",
    ),
}


@pytest.mark.nightly_except("accelerate")
@pytest.mark.parametrize("kind", SCALED)
def test_with_a_scaler_the_lines_put_the_trainers_optimizer_outside(kind, tmp_path):
    scaler, model_alone = SCALED[kind]
    (both,) = re.findall("^model, optimizer = .*", TRAINERS[kind], re.MULTILINE)
    measured, _ = profiled(tmp_path, TRAINERS[kind].replace(both, f"{scaler}\n{both}"))
    assert measured.loop == Loop(kind, STEPS, has_scaler=True)
    apart = f"{scaler}\nmodel = {model_alone}\n{SGD}"
    train_as_advised(tmp_path, TRAINERS[kind].replace(both, apart), measured)


def test_lightning_is_measured_with_manual_optimisation_too(tmp_path):
    manual = (
        "optimizer = self.optimizers(); optimizer.zero_grad()\n"
        "        self.manual_backward(self.net(x).square().mean()); optimizer.step()"
    )
    source = TRAINERS["lightning"].replace("return self.net(x).square().mean()", manual)
    source = source.replace("self.net = net", "self.net, self.automatic_optimization = net, False")
    source = source.replace("accumulate_grad_batches=2, ", "")
    measured, _ = profiled(tmp_path, source, steps=None)
    assert (measured.loop, measured.averages) == (Loop("lightning", STEPS), 1)
    train_as_advised(tmp_path, source, measured)


REFUSED = {
    "fails": (plain(BACKWARD, "1 / 0"), "RunError: train.py has failed with the ZeroDivisionError"),
    "exits": (plain(BACKWARD, "sys.exit(3)"), r"RunError: .* exit\(3\)"),
    "no training": (MODEL, "UserError: .* has ended without a DDP step"),
    "no DDP": (plain("DDP(net)", "net"), "has taken 5 steps without a forward pass"),
    "too short": (plain(f"range({STEPS})", "range(6)"), "has ended after 6; let it train longer"),
    "two models": (
        plain(
            "# BEFORE", "other = DDP(nn.Linear(3, 3))", "model(batch())", "model(other(batch()))"
        ),
        "the script trains several",
    ),
    "FSDP": (
        plain(
            "# BEFORE", "from torch.distributed import fsdp", "DDP(net)", "fsdp.fully_shard(net)"
        ),
        "cannot measure a model that FSDP",
    ),
    "a hook": (
        plain(
            "# FIRST",
            "from torch.distributed.algorithms.ddp_comm_hooks import default_hooks\n"
            "model.register_comm_hook(None, default_hooks.fp16_compress_hook)",
        ),
        "must turn DDP off .* communication hook",
    ),
    "a part of the ranks": (
        plain("DDP(net)", "DDP(net, process_group=dist.new_subgroups(1)[0])"),
        "a DDP over all 2 processes, but the script's has 1",
    ),
    "wrapped": (
        plain(
            "# FIRST", "import decentral; optimizer = decentral.wrap(model, optimizer, 'diloco')"
        ),
        "averages with decentral already",
    ),
    "quantized": (
        plain("# FIRST", "import decentral; decentral.compress_gradients(model)"),
        "already calls decentral.compress_gradients",
    ),
    "catches all": (
        plain(
            "DDP(net)",
            "net",
            "optimizer.step()",
            "with contextlib.suppress(Exception): optimizer.step()",
        ),
        "without a forward pass",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_cannot_be_measured_gets_a_reason(name, tmp_path):
    source, reason = REFUSED[name]
    error, _ = profiled(tmp_path, source)
    assert isinstance(error, str)
    assert re.search(reason, error), error


def test_a_single_process_and_a_missing_script_are_refused(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    for name in WORLD_SIZES:
        monkeypatch.delenv(name, raising=False)
    Path("train.py").write_text("raise AssertionError")
    assert "but found only one" in call(capsys, "profile", "train.py", "--help", code=2)
    assert "there is no file trian.py" in call(capsys, "profile", "trian.py", code=2)
    assert "there is no module trian" in call(capsys, "profile", "-m", "trian", code=2)
    assert "--out: must be" in call(capsys, "profile", "--out", "no/x.json", "train.py", code=2)


@pytest.mark.system
@pytest.mark.parametrize("script", [["mine/train.py"], ["-m", "mine.train"]])
@pytest.mark.nightly
def test_under_torchrun_the_script_is_as_if_python_had_started_it(script, tmp_path):
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "beside.py").write_text("")
    start = f"""
{"import beside" if len(script) == 1 else "from . import beside"}
import logging
logging.basicConfig(level=logging.INFO, stream=sys.stdout, format="own %(message)s")
logging.info("%s %s", __name__, sys.argv[1:])
dist.init_process_group("gloo")
"""
    (folder / "train.py").write_text(plain("# BEFORE", start))
    own = ["--help", "--steps", "1", "--", "-m", "a b"]
    command = "-m", "decentral", "profile", "--steps", STEPS, "--out", "result.json", *script, *own
    printed = python(*TORCHRUN, "--nproc_per_node", 2, *command, cwd=tmp_path)
    assert printed.count(f"own __main__ {own}") == 2
    assert printed.count("Keep DDP") == 1
    result = json.loads((tmp_path / "result.json").read_text())
    assert (result["machines"], result["loop"]["steps"], result["advice"]) == (1, STEPS, None)
