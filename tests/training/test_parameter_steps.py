"""A parameter without a gradient is skipped, as torch's optimizers skip it."""

from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.core.layout import Layout
from decentral.core.segment import Averaging, Segment
from decentral.engines.cluster.worker_parts import WorkerParts, build_model, with_optimizer_for
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.engines.simulator.fast.recorded_pass import CALLS_BEFORE
from decentral.network.peer import PeerComm
from decentral.network.tcp.groups import group_of_one
from decentral.network.transport import Transport
from decentral.training import parameter_steps
from decentral.training.model import gradient_buckets
from decentral.training.optim.muon import Muon
from decentral.training.optim.parameter_groups import Combined
from tests.helpers import experts
from tests.helpers.experts import ADAMW, PERIOD, SGD, assert_close, config, flat, plain_loop
from tests.helpers.processes import run_on_ranks
from tests.helpers.rendezvous import OneProcess, hosting, joined_worker
from tests.helpers.runs import crash

pytestmark = pytest.mark.slow

PARALLEL = {"algorithm": {"name": "parallel_sgd"}}
STACKED = {"task.routes": False}
ASYNCHRONOUS = {"algorithm": {"name": "ad_psgd"}, "topology": "ring"}
ASYNCHRONOUS |= {"network.stragglers": {"probability": 0.4, "slowdown": 2.5}}
NADAM = {"optimizer": {"name": "nadam", "lr": 0.05, "weight_decay": 0.1}}
SHAPED = {"optimizer": {"name": "adafactor", "lr": 0.05, "weight_decay": 0.1}}
MUON = {"matrices": {"name": "muon", "lr": 0.05, "params": ["experts"]}, "others": ADAMW}
RECIPE = {"algorithm.ddp_recipe": True, "algorithm.ddp_warmup": 2, "optimizer.betas": [0.8, 0.9]}
REJOINS = [{"kind": "kill", "worker": 2, "step": 2}, {"kind": "join", "worker": 2, "step": 5}]
CASES = {
    "adamw": {},
    "momentum": {"optimizer": SGD},
    "scalars in the state": NADAM,
    "state from the start": {"optimizer": {"name": "adagrad", "lr": 0.1, "lr_decay": 0.1}},
    "state that starts above zero": {"optimizer": {"name": "rprop", "lr": 0.01}},
    "shaped": SHAPED,
    "accumulation": {"gradient.accumulate": 2},
    "participation": {"participation": 0.67},
    "parallel": PARALLEL,
    "parallel with accumulation": PARALLEL | {"gradient.accumulate": 2, "optimizer": SGD},
}


def trained(config, **options):
    return flat(decentral.run(config, **options).model)


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("routes", [True, False], ids=["modules", "stacked"])
def test_the_simulator_equals_a_plain_loop(name, routes):
    chosen = config(**CASES[name], **{"task.routes": routes})
    assert_close(trained(chosen), plain_loop(chosen))


@pytest.mark.parametrize("optimizer", [ADAMW, SGD], ids=["adamw", "momentum"])
@pytest.mark.parametrize("wide_block", [1, 12, 10**6], ids=["in place", "mixed", "gathered"])
def test_scattered_workers_equal_a_plain_loop(optimizer, wide_block, monkeypatch):
    monkeypatch.setattr(parameter_steps, "WIDE_BLOCK", wide_block)
    chosen = config(workers=7, participation=0.6, optimizer=optimizer, **STACKED)
    assert_close(trained(chosen), plain_loop(chosen))


def test_an_optimizer_gets_no_empty_group():
    class Foreach(torch.optim.SGD):
        def step(self):
            for group in self.param_groups:
                torch._foreach_add_(group["params"], [p.grad for p in group["params"]], alpha=-1)

    optimizer = Foreach([{"params": [torch.ones(2)]}, {"params": [torch.ones(2)]}])
    tensor = torch.ones(1)
    tensor.grad = torch.full([1], 3.0)
    parameter_steps.step_parts(optimizer, [parameter_steps.Part(1, tensor, {})])
    assert tensor.item() == -2


def test_wide_rows_are_stepped_in_place_and_contiguous():
    width = parameter_steps.WIDE_BLOCK
    layout = Layout({"used": torch.ones(width), "unused": torch.ones(3)})
    x = torch.ones(3, width + 3)
    x.grad = torch.ones_like(x)
    optimizer = torch.optim.AdamW([x], fused=True)
    steps = parameter_steps.ParameterSteps(optimizer, x, layout)
    stepped = []
    optimizer.register_step_pre_hook(lambda o, *_: stepped.extend(o.param_groups[0]["params"]))
    steps.separate()
    steps.step(np.array([[False, True]] * 3))
    rows = [tensor for tensor in stepped if tensor.numel() > 1]
    assert [row.data_ptr() for row in rows] == [row.data_ptr() for row in x]
    assert all(row.is_contiguous() for row in rows)
    assert (x[:, :width] < 1).all()
    assert (x[:, width:] == 1).all()


def test_muon_and_groups_equal_a_plain_loop():
    def make(model):
        matrices = [expert.weight for expert in model.experts.values()]
        others = [p for p in model.parameters() if p not in {*matrices}]
        adamw = torch.optim.AdamW(others, lr=0.05, weight_decay=0.3)
        return Combined([Muon(matrices, lr=0.05), adamw])

    chosen = config(optimizer=MUON)
    assert_close(trained(chosen), plain_loop(chosen, make_optimizer=make))


def with_spare_layer(workers, seed):
    """The unused parameter comes first, so its bucket is the last of a backward pass."""
    task = experts.task(workers, seed)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))
    model.spare = nn.Parameter(torch.ones(2))
    return replace(task, model=model)


def test_replayed_passes_skip_an_unused_layer():
    chosen = config(steps=CALLS_BEFORE + 10, **{"task.name": f"{__name__}:with_spare_layer"})
    assert_close(trained(chosen), plain_loop(chosen))


def freezing_loss(model, batch):
    model.calls += 1
    if model.calls in (3, 7):
        model.body.requires_grad_(model.calls == 7)
    loss = nn.functional.cross_entropy(model(batch[0]), batch[1])
    model.zero.requires_grad_(model.calls % 2 == 0)
    return loss


def with_freezing_loss(workers, seed):
    task = experts.task(workers, seed, routes=False)
    task.model.calls = 0
    return decentral.Task(task.model, freezing_loss, task.train)


class AddsToGrad(torch.autograd.Function):
    """Adds to the gradient of a bias itself, as a fused kernel does."""

    @staticmethod
    def forward(context, x, bias):
        context.bias = bias
        return x + bias

    @staticmethod
    def backward(context, gradient):
        if context.bias.grad is None:
            context.bias.grad = torch.zeros_like(context.bias)
        context.bias.grad += gradient.sum(0)
        return gradient, None


def fused_loss(model, batch):
    return nn.functional.cross_entropy(AddsToGrad.apply(model(batch[0]), model.never), batch[1])


def with_fused_loss(workers, seed):
    task = experts.task(workers, seed)
    return decentral.Task(task.model, fused_loss, task.train)


FREEZING = {"task.name": f"{__name__}:with_freezing_loss"}


def test_a_hook_may_let_a_stacked_loss_freeze_a_parameter():
    def loss(model, batch):
        if state["is_frozen"]:
            model.body.weight.requires_grad = False
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    def before_step(model, step):
        state["is_frozen"] = step >= 3

    state, task = {"is_frozen": False}, experts.task(3, 0, routes=False)
    task = decentral.Task(
        task.model, loss, task.train, before_step=lambda model, now: before_step(model, now.step)
    )
    chosen = config(task={"name": task, "batch_size": 2})
    assert_close(trained(chosen), plain_loop(chosen, before_step))


def test_a_loss_may_freeze_parameters_for_some_steps():
    assert_close(trained(config(**FREEZING)), plain_loop(config(**FREEZING)))


@pytest.mark.parametrize(
    "changes",
    [
        PARALLEL | {"algorithm.bits": 4},
        {"dtype": "float32", "gradient.autocast": "float16"},
        {"faults": REJOINS},
        {
            "algorithm": {"name": "scaffold", "period": 2},
            "optimizer": SGD | {"momentum": 0, "dampening": 0},
        },
        {"algorithm": {"name": "fedprox", "period": 2, "mu": 0.1}},
        {"algorithm": {"name": "gradient_tracking"}, "topology": "ring"},
        RECIPE,
        ASYNCHRONOUS,
    ],
    ids=str,
)
def test_weight_decay_shrinks_a_parameter_with_a_zero_gradient_but_not_one_without(changes):
    model = decentral.run(config(**changes)).model
    torch.testing.assert_close(model.never, torch.ones_like(model.never))
    assert model.zero < 0.99


def test_a_tracker_moves_a_parameter_that_only_other_workers_use():
    """On a complete graph, the mean of the trackers is the mean gradient, as under DDP."""
    plain = {"optimizer": {"name": "sgd", "lr": 0.1}}
    tracking = config(algorithm={"name": "gradient_tracking"}, topology="complete", **plain)
    assert_close(trained(tracking), trained(config(**PARALLEL, **plain)))


@pytest.mark.parametrize(
    "changes",
    [NADAM, {"optimizer": SGD}, SHAPED, PARALLEL, RECIPE, ASYNCHRONOUS, {"participation": 0.67}],
    ids=str,
)
def test_a_resumed_run_equals_one_without_a_break(changes, tmp_path):
    chosen = config(**changes, **{"checkpoint.every": 4})
    crash(chosen, tmp_path, 6)
    assert torch.equal(trained(chosen, out=tmp_path, auto_resume=True), trained(chosen))


def test_the_recipe_converts_the_moments_of_each_parameter_with_its_own_step_count():
    """A custom optimizer that needs shapes has torch's own counters."""
    with mock.patch("decentral.training.optim.optimizers._is_element_wise", return_value=False):
        expected = trained(config(**RECIPE))
    assert_close(trained(config(**RECIPE)), expected)


def paused_at(step, model):
    prefixes = [(), (), ("body",), ("",), ("experts", "zero"), ()][step % 6]
    return frozenset(name for name, _ in model.named_parameters() if name.startswith(prefixes))


def freeze(model, step):
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(name not in paused_at(step, model))


def run_with_pauses(replica, models, steps):
    for step in range(steps):
        for model in models:
            model.paused = paused_at(step, model.module)
        replica.run_steps(
            Segment(step, step + 1, Averaging.NOBODY, (step + 1) % PERIOD == 0, False)
        )
        assert all(p.requires_grad for model in models for p in model.module.parameters())


@pytest.mark.parametrize("changes", [{}, STACKED, STACKED | {"workers": 1}], ids=str)
def test_paused_parameters_are_skipped_in_the_simulator(changes):
    chosen = config(**changes)
    simulator = Simulator(prepare(chosen))
    models = [simulator._gradient.model_of(row) for row in range(chosen.workers)]
    run_with_pauses(simulator.replica, models, chosen.steps)
    assert_close(simulator.replica.x[0], plain_loop(chosen, freeze))


def on_process(rank, config, port, pauses):
    with mock.patch.object(gradient_buckets, "MIN_BUCKET_BYTES", 1):
        worker = joined_worker(config, port, rank)
    if pauses:
        run_with_pauses(worker.replica, [worker.model], config.steps)
    else:
        list(RunCoordinator(worker.experiment, OneProcess(worker, config.workers)).records())
    return worker.replica.x.numpy()


def on_processes(config, pauses=False):
    with hosting(config.workers) as (port,):
        models = run_on_ranks(config.workers, on_process, config, port, pauses)
    return torch.tensor(np.stack(models)).mean(0)


ON_PROCESSES = CASES | {
    "bits": PARALLEL | {"algorithm.bits": 4},
    "late": PARALLEL | {"ray.send_early": False},
    "gossip": NADAM | {"algorithm": {"name": "gossip_sgd"}, "topology": "ring"},
    "recipe": RECIPE,
    "unused in the last bucket": NADAM
    | {
        "algorithm": {"name": "gossip_sgd"},
        "topology": "ring",
        "task.name": f"{__name__}:with_spare_layer",
    },
    "muon": {"optimizer": MUON},
    "freezing loss": FREEZING,
    "a function that writes grad": {"task.name": f"{__name__}:with_fused_loss"},
    "tracking": {"algorithm": {"name": "gradient_tracking"}, "topology": "ring"},
}


@pytest.mark.parametrize("name", ON_PROCESSES)
@pytest.mark.nightly_except("gossip", "parallel", "bits", "participation")
def test_processes_equal_the_simulator(name):
    chosen = config(**ON_PROCESSES[name])
    assert_close(on_processes(chosen), trained(chosen))


def test_paused_parameters_are_skipped_on_processes():
    assert_close(on_processes(config(), pauses=True), plain_loop(config(), freeze))


def on_shard(rank, config):
    """Train one worker of two processes, with pauses, and return its flat parameters."""
    experiment = build(config)
    model = build_model(experiment, experiment.task.model, "cpu", 2)
    parts = WorkerParts(with_optimizer_for(experiment, model), 0, model, (rank, 2))
    comm = PeerComm(None, Transport(group_of_one()))
    replica = parts.replica(parts.gradient(parts.sampler([0])), comm, None)
    run_with_pauses(replica, [model], config.steps)
    if not config.ray.fsdp:
        return model.gather(replica.x).numpy()
    entries = model.state_entries(replica.x, model.b, {})
    return nn.utils.parameters_to_vector([value for _, value in entries]).numpy()


@pytest.mark.parametrize("fsdp", [False, True], ids=["replicated", "fsdp"])
def test_paused_parameters_are_skipped_by_a_worker_of_two_processes(fsdp):
    chosen = config(workers=1, ray={"processes_per_worker": 2, "fsdp": fsdp}, engine="ray")
    found = run_on_ranks(2, on_shard, chosen, timeout_s=60)[0]
    assert_close(torch.tensor(found), plain_loop(chosen, freeze))


TWO = {"workers": 2, "ray": {"processes_per_worker": 2, "fsdp": False, "cpus_per_worker": 0.5}}
ON_RAY = {
    "replicated": TWO | PARALLEL,
    "replicated muon": TWO | PARALLEL | {"optimizer": MUON, "gradient.accumulate": 2},
    "fsdp": TWO | {"ray.fsdp": True, "gradient.accumulate": 2},
    "repair": {
        "task.name": "tests.helpers.experts:with_a_bad_sample",
        "steps": 12,
        "ray.cpus_per_worker": 0.5,
    },
    "a worker joins": {"faults": REJOINS, "ray.cpus_per_worker": 0.5},
    "a worker joins ddp": PARALLEL | {"faults": REJOINS, "ray.cpus_per_worker": 0.5},
}


@pytest.mark.system
@pytest.mark.parametrize("name", ON_RAY)
@pytest.mark.nightly_except("replicated")
def test_ray_equals_the_simulator(cluster, name):
    chosen = config(**ON_RAY[name])
    assert_close(trained(chosen, engine="ray"), trained(chosen))
