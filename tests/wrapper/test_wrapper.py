"""A training loop of one's own is a run: `wrap` gives what the simulator gives, and fits torch."""

import io
import json
import math
import os
import re
import shutil
import tempfile
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

import decentral
from decentral.config.reading import load
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.errors import StepError
from decentral.tasks import fetch
from decentral.wrapper import AveragingOptimizer
from tests.helpers.pages import ROOT, one_block
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import TORCHRUN, python

pytestmark = pytest.mark.slow

WORKERS = 4
# One method for each thing that `wrap` does itself; test_agreement.py has all methods.
METHODS = {
    "local_sgd": {"period": 5},
    "gossip_pga": {"period": 5},
    "gossip_aga": {"initial_period": 2, "warmup": 6},  # needs the loss
    "consensus_control": {"fraction": 0.05, "every": 3},  # needs the distance between the models
    "qsr": {"base_period": 2, "alpha": 0.2},  # needs the next learning rate
    "hierarchical_sgd": {"period": 8, "group_period": 2, "groups": 2},
    "slowmo": {"period": 5},  # has an outer step
    "gossip_cta": {},  # averages while the loop computes
    "gradient_tracking": {},  # replaces the gradient
    "bits": {"name": "diloco", "period": 5, "bits": 2},
    "overlap": {"name": "local_sgd", "period": 5, "overlap": True},
    "both": {"name": "gossip_pga", "period": 5, "bits": 2, "overlap": True},
}


def config_of(quick, method):
    return quick | {
        "workers": WORKERS,
        "steps": 16,
        "algorithm": {"name": method, **METHODS[method]},
        "topology": {"name": "ring"},
        "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
        "lr_schedule": {"name": "step", "milestones": [7], "gamma": 0.5},
        "record": {"every": 16},
    }


def own_loop(rank, config, accelerator=None):
    """The loop that somebody would write, on the batches of the run: what it ends with.

    accelerator: of Hugging Face, where the loop is written with one.
    """
    experiment = prepare(load(config))
    task, sampler = experiment.task, experiment.data.sampler([rank])
    model = task.model.double()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += rank  # all start from rank 0's all the same
    options = dict(config["optimizer"])
    options.pop("name")
    optimizer = torch.optim.SGD(model.parameters(), **options)
    run = model
    if accelerator is not None:
        run = accelerator.prepare_model(model, evaluation_mode=True)
    optimizer = decentral.wrap(run, optimizer, config["algorithm"], config["topology"])
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [7], gamma=0.5)
    for step in range(config["steps"]):
        inputs, target = (t[0] for t in fetch(task.train, sampler.indices(step)))
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        loss = task.loss(run(inputs.double()), target)
        loss.backward() if accelerator is None else accelerator.backward(loss)
        optimizer.step(loss=loss)
        scheduler.step()
    x = torch.cat([p.detach().flatten() for p in model.parameters()])
    return x.numpy(), optimizer.bytes_sent, optimizer.period, optimizer.consensus_distance()


def own_loops(rank, configs):
    return [own_loop(rank, config) for config in configs]


def test_a_loop_of_ones_own_is_the_simulated_run(quick):
    configs = [config_of(quick, method) for method in METHODS]
    seen = run_on_ranks(WORKERS, own_loops, configs)
    for number, config in enumerate(configs):
        name = config["algorithm"]["name"]
        simulator = Simulator(experiment := prepare(load(config)))
        coordinator = RunCoordinator(experiment, simulator)
        list(coordinator.records())
        ends = [seen[rank][number] for rank in range(WORKERS)]
        x = torch.stack([torch.from_numpy(end[0]) for end in ends])
        torch.testing.assert_close(x, simulator.replica.x, rtol=1e-9, atol=1e-11, msg=name)
        assert sum(end[1] for end in ends) == simulator.replica.comm.bytes_sent, name
        assert {end[2] for end in ends} == {experiment.algorithm.schedule.period}, name
        apart = (x - x.mean(0)).square().sum(1).mean().sqrt()
        assert ends[0][3] == pytest.approx(float(apart), rel=1e-9, abs=1e-12), name


# Other people's launchers.


LAUNCHED = ("gossip_pga", "gradient_tracking", "local_sgd")


def launched_loops(options):
    """What each process of a launcher does, in the group that is there: its ends, in files."""
    accelerator = None
    if options["accelerate"]:
        from accelerate import Accelerator  # pyright: ignore[reportMissingImports]

        accelerator = Accelerator(cpu=True)
    rank = dist.get_rank()
    for config in options["configs"]:
        x, *_ = own_loop(rank, config, accelerator)
        np.save(f"{options['folder']}/{config['algorithm']['name']}-{rank}.npy", x)


IMPORTS = f"{Path(__file__).parent}{os.pathsep}{ROOT}"  # this module, and its helpers
SCRIPT = """import json, sys
import torch.distributed as dist
from test_wrapper import launched_loops
dist.init_process_group("gloo")
launched_loops(json.loads(sys.argv[1]))
dist.destroy_process_group()
"""


def torchrun(options):
    script = Path(options["folder"], "script.py")
    script.write_text(SCRIPT)
    python(*TORCHRUN, "--nproc_per_node", WORKERS, script, json.dumps(options), PYTHONPATH=IMPORTS)


def ray_train(options):
    import ray
    from ray.train import RunConfig, ScalingConfig
    from ray.train.torch import TorchConfig, TorchTrainer

    here = {"PYTHONPATH": IMPORTS}  # the loop is this module's
    ray.init(
        num_cpus=WORKERS + 1,
        include_dashboard=False,
        object_store_memory=128 * 2**20,
        runtime_env={"env_vars": here},
    )
    try:
        TorchTrainer(
            launched_loops,
            train_loop_config=options,
            torch_config=TorchConfig(backend="gloo"),
            scaling_config=ScalingConfig(num_workers=WORKERS),
            run_config=RunConfig(storage_path=options["folder"]),
        ).fit()
    finally:
        ray.shutdown()


@pytest.mark.system
@pytest.mark.filterwarnings("ignore")  # theirs
@pytest.mark.parametrize("launch", ["torchrun", "accelerate", "ray_train"])
@pytest.mark.nightly
def test_other_launchers_give_the_simulated_run(quick, tmp_path, launch, alone):
    for package in {"accelerate": ["accelerate"], "ray_train": ["pyarrow", "requests"]}.get(
        launch, []
    ):
        pytest.importorskip(package, reason=f"{launch} needs {package}, which is not installed")
    configs = [config_of(quick, method) for method in LAUNCHED]
    options = {"configs": configs, "folder": str(tmp_path), "accelerate": launch == "accelerate"}
    ray_train(options) if launch == "ray_train" else torchrun(options)
    for config in configs:
        simulator = Simulator(experiment := prepare(load(config)))
        list(RunCoordinator(experiment, simulator).records())
        name = config["algorithm"]["name"]
        x = np.stack([np.load(tmp_path / f"{name}-{rank}.npy") for rank in range(WORKERS)])
        np.testing.assert_allclose(x, simulator.replica.x, rtol=1e-9, atol=1e-11, err_msg=name)


# With one worker, the wrapped optimizer is the bare one.


def network(dtype=torch.float64):
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 1)).to(dtype)


def batch(step, rank=0, dtype=torch.float64):
    generator = torch.Generator().manual_seed(100 * rank + step)
    return torch.randn(5, 6, generator=generator, dtype=torch.float64).to(dtype)


def gradient(model, name):
    gradient = model.get_parameter(name).grad
    assert gradient is not None
    return gradient


def two_groups(model):
    decays = [p for p in model.parameters() if p.dim() > 1]
    others = [p for p in model.parameters() if p.dim() == 1]
    return [{"params": decays}, {"params": others, "lr": 0.03, "weight_decay": 0.0}]


def plain(model, optimizer, scheduler, step):
    optimizer.zero_grad()
    model(batch(step)).square().mean().backward()
    optimizer.step()
    scheduler.step()


def accumulated(model, optimizer, scheduler, step):
    optimizer.zero_grad(set_to_none=False)
    for micro in range(3):
        (model(batch(3 * step + micro)).square().mean() / 3).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    scheduler.step()


def with_closure(model, optimizer, scheduler, step):
    def closure():
        model.zero_grad()  # not the optimizer's
        loss = model(batch(step)).square().mean()
        loss.backward()
        return loss

    assert optimizer.step(closure).item() > 0
    scheduler.step()


def autocast(model, optimizer, scheduler, step):
    optimizer.zero_grad()
    with torch.autocast("cpu", torch.bfloat16):
        loss = model(batch(step, dtype=next(model.parameters()).dtype)).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()


def freezing(model, optimizer, scheduler, step):
    optimizer.zero_grad()
    (model(batch(step)).square().mean() if step % 2 else model[0](batch(step)).mean()).backward()
    for parameter in model[3].parameters():  # the first half of the steps gives it no gradient
        parameter.grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    for parameter in model[1].parameters():
        parameter.grad = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
    optimizer.step()


OPTIMIZERS = {
    "sgd": lambda groups: torch.optim.SGD(groups, 0.1, 0.9, nesterov=True, weight_decay=0.01),
    # The bias before the norm has no gradient but rounding, which a small eps would blow up.
    "adamw": lambda groups: torch.optim.AdamW(groups, lr=0.02, weight_decay=0.1, eps=1e-4),
    # Not element-wise: it has moments of rows and columns.
    "adafactor": lambda groups: torch.optim.Adafactor(groups, lr=0.02),
}


@pytest.mark.parametrize("loop", [plain, accumulated, with_closure, autocast, freezing])
@pytest.mark.parametrize("make", OPTIMIZERS.values(), ids=OPTIMIZERS)
def test_one_worker_alone_trains_as_the_bare_optimizer_does(group_of_one, make, loop):
    dtype = torch.float32 if loop is autocast else torch.float64
    ends, states = [], []
    for wrapped in (False, True):
        model = network(dtype)
        optimizer = make(two_groups(model))
        if wrapped:
            optimizer = decentral.wrap(model, optimizer, "local_sgd", period=2)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 6)
        for step in range(6):
            loop(model, optimizer, scheduler, step)
        ends.append(model.state_dict())
        states.append(optimizer.state_dict())
    torch.testing.assert_close(ends[1], ends[0], rtol=1e-12, atol=1e-12)
    assert states[1]["param_groups"] == states[0]["param_groups"]
    for state in states[1]["state"].values():  # where the method keeps its own state
        assert state.pop("decentral_progress")[2] == 6, "steps"
        for key in [key for key in state if key.startswith("decentral_number_")]:
            del state[key]
    states[1]["state"] = {number: s for number, s in states[1]["state"].items() if s}
    torch.testing.assert_close(states[1]["state"], states[0]["state"], rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("method", ["parallel_sgd", "gossip_sgd", "gradient_tracking"])
def test_sparse_gradients_step_and_are_tracked_as_dense_ones(group_of_one, method):
    ends = []
    for wrapped in (False, True):
        torch.manual_seed(5)
        model = nn.Sequential(nn.Embedding(7, 3, sparse=wrapped), nn.Linear(3, 1))
        optimizer = sgd(model)
        if wrapped:
            optimizer = decentral.wrap(model, optimizer, method, "complete")
        for step in range(3):
            optimizer.zero_grad()
            model(torch.tensor([step, step + 2, step])).square().mean().backward()
            optimizer.step()
        ends.append(model.state_dict())
    torch.testing.assert_close(ends[1], ends[0], rtol=1e-6, atol=1e-7)


def test_a_scheduler_made_before_wrap_sets_the_learning_rate_too(group_of_one):
    model = network()
    bare = torch.optim.SGD(model.parameters(), lr=1.0)
    scheduler = torch.optim.lr_scheduler.StepLR(bare, 1, gamma=0.5)
    optimizer = decentral.wrap(model, bare, "local_sgd", period=2)
    bias = model.get_parameter("0.bias")
    before = bias.detach().clone()
    for _ in range(2):
        model.zero_grad()
        bias.sum().backward()
        optimizer.step()
        scheduler.step()
    torch.testing.assert_close(bias.detach(), before - 1.0 - 0.5)


@pytest.mark.parametrize("hooked", ["bare", "wrapped"])
@pytest.mark.parametrize("when", ["pre", "post"])
def test_hooks_of_a_step_are_called_once_a_step(group_of_one, hooked, when):
    model = network()
    bare = sgd(model)
    wrapped = decentral.wrap(model, bare, "local_sgd", period=2)
    weights = []
    register = getattr(bare if hooked == "bare" else wrapped, f"register_step_{when}_hook")
    register(lambda *_: weights.append(model.get_parameter("0.weight").detach().clone()))
    before = model.get_parameter("0.weight").detach().clone()
    for step in range(3):
        model(batch(step)).square().mean().backward()
        wrapped.step()
    assert len(weights) == 3
    assert torch.equal(weights[0], before) == (when == "pre")


def test_the_users_optimizer_steps_with_the_options_that_it_was_made_with(group_of_one):
    """torch rounds otherwise in its fused kernels, so wrap must not choose another one."""
    model = network()
    bare = torch.optim.AdamW(model.parameters(), lr=0.1)
    wrapped = decentral.wrap(model, bare, "local_sgd", period=2)
    made_with = [{**group, "params": None} for group in bare.param_groups]
    seen = []

    def look(optimizer, *_):
        if optimizer is bare:
            seen.append([{**group, "params": None} for group in optimizer.param_groups])

    hook = register_optimizer_step_pre_hook(look)  # of all optimizers
    try:
        wrapped.step()
    finally:
        hook.remove()
    assert seen == [made_with]


def test_grad_scaler_scales_and_skips_as_with_the_bare_optimizer(group_of_one):
    ends = []
    for wrapped in (False, True):
        model = network(torch.float32)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        if wrapped:
            optimizer = decentral.wrap(model, optimizer, "local_sgd", period=2)
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
        for step in range(4):
            optimizer.zero_grad()
            scaler.scale(model(batch(step, dtype=torch.float32)).square().mean()).backward()
            if step == 1:
                gradient(model, "0.weight")[0, 0] = math.inf
            if step == 2:  # as whoever clips gradients does
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
        ends.append((model.state_dict(), scaler.get_scale()))
        if isinstance(optimizer, AveragingOptimizer):
            assert optimizer.steps == 3
    assert ends[0][1] == ends[1][1] == 4.0
    for name, value in ends[0][0].items():
        torch.testing.assert_close(ends[1][0][name], value, rtol=1e-6, atol=1e-7, msg=name)


@pytest.mark.system
@pytest.mark.skipif(shutil.which("g++") is None, reason="torch.compile needs a C++ compiler")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("compiled_first", [True, False])
@pytest.mark.parametrize(
    "backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.nightly)]
)
def test_a_compiled_model_trains_as_a_plain_one(group_of_one, compiled_first, backend):
    def compiled(model):
        return cast(nn.Module, torch.compile(model, backend=backend))

    ends = []
    for compiles in (False, True):
        model = network()
        run = compiled(model) if compiles and compiled_first else model
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = decentral.wrap(run, optimizer, "local_sgd", period=2)
        if compiles and not compiled_first:
            run = compiled(model)
        for step in range(3):
            optimizer.zero_grad()
            run(batch(step)).square().mean().backward()
            optimizer.step()
        ends.append(model.state_dict())
    torch.testing.assert_close(ends[1], ends[0], rtol=1e-9, atol=1e-9)


# What does not fit is refused, with a remedy.


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), **{"lr": 0.1, **options})


# What `wrap` says, and its arguments. `make` makes the optimizer.
REFUSED: dict[str, dict[str, Any]] = {
    "algorithm.name: there is no algorithm": {"algorithm": "gossip"},
    "algorithm.period": {"algorithm": "local_sgd", "period": 0},
    "perod: .*'period'": {"algorithm": "local_sgd", "perod": 2},
    r"^timeout: neither wrap nor local_sgd takes .*did you mean 'timeout_s'\?((?!null).)*$": {
        "algorithm": "local_sgd",
        "period": 2,
        "timeout": 2,
    },
    r"^ovre: .*did you mean 'over'((?!is_site).)*$": {"algorithm": "diloco", "ovre": "bucket"},
    r"^topology.degree: ring takes no option ((?!null).)*$": {
        "algorithm": "gossip_sgd",
        "topology": {"name": "ring", "degree": 2},
    },
    r"^perod: neither wrap nor local_sgd .*did you mean 'period'": {
        "algorithm": "local_sgd",
        "period": 2,
        "perod": None,
    },
    "^algorithm.outer.bta: slowmo takes no option": {
        "algorithm": {"name": "local_sgd", "period": 2, "outer": {"name": "slowmo", "bta": None}},
    },
    "^topology.wieghts: ring takes no option": {
        "algorithm": "gossip_sgd",
        "topology": {"name": "ring", "wieghts": None},
    },
    "'ring'": {"algorithm": "gossip_sgd", "topology": "rign"},
    "buffers: must be": {"algorithm": "parallel_sgd", "buffers": "recalibrate"},
    "timeout_s: must be above": {"algorithm": "parallel_sgd", "timeout_s": 0},
    "needs plain SGD": {
        "make": lambda model: [sgd(model[0]), torch.optim.AdamW(model[1:].parameters(), lr=0.1)],
        "algorithm": "qg_dsgdm",
        "topology": "ring",
    },
    "LBFGS evaluates the loss several times": {
        "make": lambda model: torch.optim.LBFGS(model.parameters()),
    },
    "1.weight trains but is not in the optimizer": {"make": lambda model: sgd(model[0])},
    "that the model does not have": {
        "make": lambda model: sgd(nn.ModuleList([model, network()])),
    },
}


@pytest.mark.parametrize("told", REFUSED)
def test_what_does_not_fit_is_refused(group_of_one, told):
    options = {"make": sgd, "algorithm": "parallel_sgd"} | REFUSED[told]
    model = network()
    optimizer = options.pop("make")(model)
    with pytest.raises(decentral.UserError, match=told):
        decentral.wrap(model, optimizer, **options)


def test_none_leaves_out_an_option_of_any_method(group_of_one):
    def own(rounds: int | None = 3):
        return decentral.algorithms.PRESETS["local_sgd"](rounds)

    unset = {"lr": None, "wire": None, "delay": None, "rounds": None}
    for method, period in ({"name": "diloco", "period": None}, 500), ({"name": own}, 3):
        model, options = network(), unset if period == 3 else {"delay": None}
        assert decentral.wrap(model, sgd(model), method, **options).period == period


def test_a_wrapper_needs_a_group_of_workers():
    model = network()
    with pytest.raises(decentral.UserError, match="init_process_group"):
        decentral.wrap(model, sgd(model), "parallel_sgd")


def test_a_wrapped_model_and_optimizer_are_held_to_what_they_were(group_of_one):
    model = network()
    optimizer = decentral.wrap(model, sgd(model), "gossip_aga", "ring")
    with pytest.raises(decentral.UserError, match="wrap it once"):
        decentral.wrap(model, optimizer, "parallel_sgd")
    of_two = decentral.wrap(model, [sgd(model[0]), sgd(model[1:])], "local_sgd", period=2)
    with pytest.raises(decentral.UserError, match="call add_param_group on the optimizer"):
        of_two.add_param_group({"params": []})
    with pytest.raises(decentral.UserError, match=r"optimizer\.step\(loss=loss\)"):
        optimizer.step()
    with pytest.raises(decentral.UserError, match="the state has 2 parameters, the optimizer 6"):
        optimizer.load_state_dict(sgd(nn.Linear(1, 1)).state_dict())


def test_the_order_of_parameter_groups_changes_nothing(group_of_one):
    """IsoLoCo must know where each matrix is."""
    ends = []
    for in_groups in (False, True):
        model = network()
        groups = two_groups(model) if in_groups else [{"params": [*model.parameters()]}]
        optimizer = torch.optim.SGD([{"params": group["params"]} for group in groups], lr=0.1)
        optimizer = decentral.wrap(model, optimizer, "isoloco", period=2)
        for step in range(4):
            optimizer.zero_grad()
            model(batch(step)).square().mean().backward()
            optimizer.step()
        ends.append(torch.cat([p.detach().flatten() for p in model.parameters()]))
    torch.testing.assert_close(ends[1], ends[0], rtol=1e-9, atol=1e-12)


def test_a_restart_while_a_model_is_in_flight_keeps_the_weights(group_of_one):
    model = network()
    optimizer = decentral.wrap(model, sgd(model, lr=0.0), "noloco", "ring", period=4, delay=2)
    expected = [p.detach().clone() for p in model.parameters()]
    for step in range(8):
        model(batch(step)).square().mean().backward()
        optimizer.step()
        if step == 3:
            optimizer.restart()
    torch.testing.assert_close([*model.parameters()], expected)


def test_a_method_that_reckons_with_one_learning_rate_takes_no_other(group_of_one):
    model = network()
    optimizer = decentral.wrap(
        model, torch.optim.SGD(two_groups(model), lr=0.1), "slowmo", period=2
    )
    with pytest.raises(decentral.UserError, match=r"groups have \[0\.03, 0\.1\]"):
        optimizer.step()


# Several workers.


def trained(rank, steps, resumed_at=None):
    """The model after `steps`, and its optimizer; from a checkpoint where one is taken."""

    def begin():
        model = network()
        optimizer = torch.optim.AdamW(two_groups(model), lr=0.02)
        schedule = {"name": "adaptive", "initial_period": 2, "warmup": 3}
        method = {"name": "gradient_tracking", "schedule": schedule}
        return model, decentral.wrap(model, optimizer, method, {"name": "complete"})

    model, optimizer = begin()
    for step in range(steps):
        if step == resumed_at:
            file = io.BytesIO()
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
            model, optimizer = begin()
            state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
            model.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])
        optimizer.zero_grad()
        loss = model(batch(step, rank)).square().mean()
        loss.backward()
        optimizer.step(loss=loss)
    return model, optimizer


def resuming(rank):
    ends = []
    for resumed_at in (None, 4, 7):
        model, optimizer = trained(rank, 9, resumed_at)
        x = torch.cat([p.detach().flatten() for p in model.parameters()])
        ends.append((x.tolist(), optimizer.period, optimizer.steps, optimizer.bytes_sent))
    return ends


def test_a_resumed_loop_is_the_one_that_nobody_stopped():
    for whole, *resumed in run_on_ranks(3, resuming):
        assert resumed == [whole, whole]
        assert whole[1] != 2  # the period has moved


def overflowing(rank):
    """Worker 1 finds an infinity at step 1: who has taken how many steps, and moved where."""
    model = nn.Linear(2, 1, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    optimizer = decentral.wrap(model, sgd(model, lr=1.0), "gossip_sgd", "ring")
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    for step in range(3):
        optimizer.zero_grad()
        x = torch.full((1, 2), float(rank + 1), dtype=torch.float64)
        scaler.scale(model(x).sum()).backward()
        if rank == 1 and step == 1:
            gradient(model, "weight").fill_(math.nan)
        scaler.step(optimizer)
        scaler.update()
    return optimizer.steps, model.weight.detach().tolist()


def test_an_infinity_on_one_worker_is_no_step_on_all():
    # Two steps of gradient -(rank + 1) with W = J: the mean, -2, after each.
    assert run_on_ranks(3, overflowing) == [(2, [[pytest.approx(-4.0)] * 2])] * 3


def overflowing_locally(rank):
    """Worker 1 finds an infinity in a local step. Returns the steps, the end, and what was sent."""
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    optimizer = decentral.wrap(model, sgd(model, lr=1.0), "local_sgd", period=4)
    scaler, counts = torch.amp.GradScaler("cpu", init_scale=4.0), []
    for step in range(4):
        optimizer.zero_grad()
        scaler.scale(model.weight.sum() * (rank + 1)).backward()
        if rank == 1 and step == 1:
            gradient(model, "weight").fill_(math.inf)
        scaler.step(optimizer)
        scaler.update()
        counts.append(optimizer.strategy.optimizers.collectives.between_workers())
    return optimizer.steps, model.weight.item(), counts[2] - counts[0]


def test_an_infinity_in_a_local_step_concerns_its_worker_alone():
    # The mean of four steps of -1, and three of -2.
    assert run_on_ranks(2, overflowing_locally) == [(4, -5.0, 0)] * 2


def overflowing_in_join(rank):
    """Worker 1 has two batches. Worker 0 finds an infinity in a local step, and at an average."""
    model = nn.Linear(1, 1, bias=False, dtype=torch.float64)
    nn.init.zeros_(model.weight)
    optimizer = decentral.wrap(model, sgd(model, lr=1.0), "local_sgd", period=4)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    with optimizer.join():
        for batch in range(2 if rank else 5):
            optimizer.zero_grad()
            factor = math.inf if batch in (2, 3) else rank + 1
            scaler.scale(model.weight.sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    return optimizer.steps, model.weight.item()


def test_an_idle_worker_skips_the_same_steps_of_a_grad_scaler():
    # The mean of three steps of -1, and two of -2.
    assert run_on_ranks(2, overflowing_in_join) == [(4, -3.5)] * 2


def normalising(rank):
    """One step of batch normalisation: the averaged model within the context, and after it."""
    model = nn.BatchNorm1d(1, dtype=torch.float64)
    optimizer = decentral.wrap(model, sgd(model, lr=1.0), "local_sgd", period=3)
    for _ in range(rank + 1):
        model(torch.full((2, 1), float(rank), dtype=torch.float64))
    model.bias.grad = torch.full_like(model.bias, rank)
    optimizer.step()
    own = [t.tolist() for t in model.state_dict().values()]
    apart = optimizer.consensus_distance()
    with optimizer.averaged():
        mean = {name: t.tolist() for name, t in model.state_dict().items()}
    assert [t.tolist() for t in model.state_dict().values()] == own
    model.get_buffer("running_mean").fill_(float(rank))
    for _ in range(2):
        optimizer.step()  # without a gradient of its own bias goes on along the last
    averaged, counted = model.state_dict()["running_mean"], model.num_batches_tracked
    assert counted is not None
    return mean, apart, averaged.item(), counted.item()


def test_the_averaged_model_is_there_while_it_is_asked_for():
    # After rank + 1 batches of mean `rank`, running_mean is rank (1 - 0.9^(rank + 1)).
    running = [rank * (1 - 0.9 ** (rank + 1)) for rank in range(3)]
    for rank, (mean, apart, averaged, counted) in enumerate(run_on_ranks(3, normalising)):
        assert mean["bias"] == pytest.approx([-1.0])
        assert mean["running_mean"] == pytest.approx([sum(running) / 3])
        assert mean["num_batches_tracked"] == rank + 1
        assert apart == pytest.approx(math.sqrt(2 / 3))
        assert averaged == pytest.approx(1.0)  # float buffers, at the global average
        assert counted == rank + 1


def staying_local(rank):
    model = nn.BatchNorm1d(1, dtype=torch.float64)
    optimizer = decentral.wrap(model, sgd(model), "parallel_sgd", buffers="local")
    model(torch.full((2, 1), float(rank), dtype=torch.float64))
    optimizer.step()
    return model.get_buffer("running_mean").item()


def test_buffers_stay_each_workers_own_where_they_are_to():
    assert run_on_ranks(3, staying_local) == pytest.approx([0.0, 0.1, 0.2])


def deserting(rank):
    """Worker 1 does not step: what worker 0 and 2 are told, and are told again."""
    model = network()
    optimizer = decentral.wrap(model, sgd(model), "gossip_sgd", "ring", timeout_s=1.0)
    told = []
    if rank != 1:
        for _ in range(2):
            with pytest.raises(StepError) as failure:
                optimizer.step()
            told.append(str(failure.value))
    return told


def test_a_failed_exchange_names_worker_and_step():
    told = run_on_ranks(3, deserting)
    for rank in (0, 2):
        first, again = told[rank]
        assert first.startswith(f"worker {rank} at step 0: ")
        assert "timeout_s=1" in first
        assert "optimizer.join()" in first
        assert again == first


def starting(rank):
    """The values that a model has after `wrap`, if all of them were `rank` before."""
    model = nn.Sequential(nn.Linear(2, 1), nn.BatchNorm1d(1), nn.Linear(1, 1).requires_grad_(False))
    with torch.no_grad():
        for tensor in model.state_dict().values():
            tensor.fill_(rank)
    decentral.wrap(model, sgd(model), "parallel_sgd")
    return {float(value) for tensor in model.state_dict().values() for value in tensor.flatten()}


def test_all_workers_start_from_the_model_of_rank_0():
    assert run_on_ranks(3, starting) == [{0.0}] * 3


def graph_file(links):
    path = Path(tempfile.mkdtemp(), "graph.edgelist")
    path.write_text(links)
    return {"file": str(path)}


# What all ranks are told, and the arguments of `wrap` on ranks 0 and 2, and on rank 1.
DIFFERENCES = {
    "algorithm.period is 4 on ranks 0, 2 but 2 on rank 1": ({}, {"period": 2}),
    "algorithm.period: ": ({}, {"period": 0}),
    'algorithm.name is "gossip_pga" on ranks 0, 2 but "gt_pga" on rank 1': (
        {},
        {"algorithm": "gt_pga"},
    ),
    'topology.name is "ring" on ranks 0, 2 but "path" on rank 1': ({}, {"topology": "path"}),
    'the graph is "3 links, ': ({"links": "0 1\n1 2\n2 0\n"}, {"links": "0 1\n1 2\n"}),
    "seed is 0 on ranks 0, 2 but 1 on rank 1": ({}, {"seed": 1}),
    'tensor 0 is "weight torch.float32 [1, 2]" on ranks 0, 2 but "weight torch.float32 [1, 3]"': (
        {},
        {"inputs": 3},
    ),
    'but "weight torch.float64 [1, 2]" on rank 1': ({}, {"dtype": torch.float64}),
    'tensor 0 is "weight torch.float32 [1, 2]" on ranks 0, 2 but "bias': ({}, {"order": -1}),
    "the learning rate is 0.1 on ranks 0, 2 but 0.2 on rank 1": (
        {"algorithm": "slowmo"},
        {"algorithm": "slowmo", "lr": 0.2},
    ),
}


def differing(rank):
    told = {}
    for case, arguments in DIFFERENCES.items():
        options: dict[str, Any] = {"algorithm": "gossip_pga", "period": 4, "topology": "ring"}
        options |= arguments[rank == 1]
        if links := options.pop("links", None):
            options["topology"] = graph_file(links)
        model = nn.Linear(options.pop("inputs", 2), 1, dtype=options.pop("dtype", None))
        parameters = [*model.parameters()][:: options.pop("order", 1)]
        optimizer = torch.optim.SGD(parameters, lr=options.pop("lr", 0.1))
        with pytest.raises(decentral.UserError) as refused:
            decentral.wrap(model, optimizer, timeout_s=3600, **options)  # nobody waits for it
        told[case] = str(refused.value)
    return told


def test_arguments_that_differ_are_named_on_every_rank():
    for told in run_on_ranks(3, differing):
        assert {difference for difference, said in told.items() if difference not in said} == set()


def staying_away(rank):
    """Rank 1 does not call `wrap`."""
    if rank != 1:
        model = network()
        with pytest.raises(decentral.UserError, match="rank 1 did not do so within 1 s"):
            decentral.wrap(model, sgd(model), "parallel_sgd", timeout_s=1)


def test_a_rank_that_does_not_call_wrap_is_named():
    run_on_ranks(3, staying_away)


RESTARTING = """import os
import torch, torch.distributed as dist
import decentral
dist.init_process_group("gloo")
rank, attempt = dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]
torch.manual_seed(rank)
model = torch.nn.Linear(4, 1)
optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), "gossip_sgd", "ring")
if os.path.exists("saved"):
    decentral.load("saved", model, optimizer)
print(f"attempt {attempt} from step {optimizer.steps}", flush=True)
while optimizer.steps < 8:
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    if (attempt, rank, optimizer.steps) == ("0", 1, 5):
        os._exit(3)
    optimizer.step()
    if optimizer.steps == 4:
        decentral.save("saved", model, optimizer).result()
print("finished", flush=True)
dist.destroy_process_group()
"""


@pytest.mark.system
@pytest.mark.nightly
def test_torchrun_starts_again_after_a_process_has_died(tmp_path):
    (tmp_path / "train.py").write_text(RESTARTING)
    command = one_block(ROOT / "docs/wrapper.md", "bash", "--max-restarts").split()
    setting, options = command[0].split("="), command[2:-1]
    assert setting[0] == "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
    printed = python(*TORCHRUN, *options, "train.py", cwd=tmp_path, **{setting[0]: setting[1]})
    assert printed.count("attempt 0 from step 0") == 4
    assert printed.count("attempt 1 from step 4") == 4
    assert printed.count("finished") == 4


@pytest.mark.nightly
def test_torchrun_runs_the_script_that_the_documentation_shows(tmp_path):
    lines = one_block(ROOT / "docs/wrapper.md", "diff", "decentral.wrap").splitlines()
    assert sum(line.startswith("+") and len(line) > 1 for line in lines) == 7
    for script, marks, launcher in (
        ("before", " -", []),
        ("after", " +", [*TORCHRUN, "--nproc_per_node", 4]),
    ):
        path = tmp_path / f"{script}.py"
        path.write_text("".join(f"{line[1:]}\n" for line in lines if (line or " ")[0] in marks))
        printed = python(*launcher, path)
        accuracies = [float(word) for word in re.findall(r"accuracy (\d\.\d+)", printed)]
        assert len(accuracies) == (1 if script == "before" else 4)
        assert min(accuracies) > 0.85
        if script == "after":
            assert len(set(accuracies)) == 1, "all evaluate the mean"


@pytest.mark.filterwarnings("ignore")  # theirs
def test_accelerates_checkpoints_have_every_tensor(tmp_path, group_of_one):
    accelerate = pytest.importorskip("accelerate")
    from safetensors.torch import load_file

    accelerator = accelerate.Accelerator(cpu=True)
    ends = []
    for resumes in (False, True):
        model = accelerator.prepare_model(network(), evaluation_mode=True)
        bare = torch.optim.AdamW(model.parameters(), lr=0.02)
        optimizer = accelerator.prepare(decentral.wrap(model, bare, "diloco", period=2))
        if resumes:
            accelerator.load_state(str(tmp_path))
        for step in range(3 if resumes else 0, 6):
            if step == 3 and not resumes:
                accelerator.save_state(str(tmp_path))
            optimizer.zero_grad()
            accelerator.backward(model(batch(step)).square().mean())
            optimizer.step()
        ends.append({name: value.clone() for name, value in model.state_dict().items()})
        accelerator.free_memory()
    assert load_file(tmp_path / "model.safetensors").keys() == ends[0].keys()
    torch.testing.assert_close(ends[1], ends[0], rtol=1e-12, atol=1e-12)
