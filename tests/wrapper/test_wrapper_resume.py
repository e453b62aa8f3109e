"""A loop with `wrap` goes on exactly, with every option and by every way to keep its state.

The options come from the signatures of `wrap`, of the methods and of their parts. A new one fails
`test_every_option_has_a_row` until a row sets it.
"""

import copy
import inspect
import io
import multiprocessing
import os
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh

import decentral
from decentral.algorithms import COMPRESSORS, OUTER, PRESETS, SCHEDULES, typical
from decentral.algorithms.selection import PARTS, SENDING, SHARED
from decentral.wrapper.elastic import Launched
from decentral.wrapper.peers.pace import StepTimer
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

WORKERS, STEPS = 3, 14
AT, BETWEEN = 8, 9  # steps to stop after: with an average, if the period is 4, and without

OUTER_STEPS = {"period": 4, "fragments": 2, "delay": 1}
RECIPE = {"ddp_recipe": True, "ddp_warmup": AT}
METHODS: dict[str, dict[str, Any]] = {
    "parallel_sgd": {"bits": None},
    "local_sgd": {"period": 4},
    "post_local_sgd": {"period": 4, "start": 5},
    "qsr": {"base_period": 2, "alpha": 0.07, "warmup": 3},
    "hierarchical_sgd": {"period": 4, "group_period": 2, "groups": 2},
    "scaffold": {"period": 4, "server_lr": 0.8},
    "proxskip": {"probability": 0.3},
    "fedprox": {"period": 4, "mu": 0.5},
    "slowmo": {"period": 4, "beta": 0.4, "alpha": 0.9},
    "diloco": {"period": 4, "lr": 0.6, "momentum": 0.8},
    "streaming_diloco": OUTER_STEPS
    | {"delay": 3, "keep": 0.4, "wire": {"name": "int4"}, "outer": {"name": "adam", "lr": 0.01}},
    "sparseloco": OUTER_STEPS | {"density": 0.3, "decay": 0.9, "lr": 0.9, "keep": 0.2},
    "isoloco": {"period": 4, "lr": 0.6, "momentum": 0.8},
    "gossip_sgd": {},
    "gossip_pga": {"period": 4},
    "gossip_aga": {"initial_period": 2, "warmup": 3, "max_period": 5},
    "consensus_control": {"fraction": 0.05, "every": 3},
    "gossip_cta": {},
    "gradient_tracking": {},
    "gt_pga": {"period": 4},
    "d2": {},
    "extra": {},
    "qg_dsgdm": {"beta": 0.5, "mu": 0.5},
    "momentum_tracking": {"beta": 0.5},
    "gut": {"mu": 0.1},
    "qg_gutm": {"beta": 0.5, "mu": 0.05},
    "decentlam": {"beta": 0.5},
    "sgp": {},
    "relay_sgd": {},
    "noloco": OUTER_STEPS | {"lr": 0.6, "momentum": 0.3, "keep": 0.1, "wire": {"name": "int8"}},
    "gasloc": OUTER_STEPS | {"lr": 0.9, "momentum": 0.2, "keep": 0.3, "wire": {"name": "bfloat16"}},
    "choco_sgd": {"compression": {"name": "random_k", "fraction": 0.5}, "consensus_step": 0.4},
}
SCHEDULE_OPTIONS: dict[str, dict[str, Any]] = {
    "never": {},
    "every": METHODS["local_sgd"],
    "random": METHODS["proxskip"],
    "post_local": {"period": 4, "start": None},  # at the first decay of the learning rate
    "adaptive": METHODS["gossip_aga"],
    "qsr": METHODS["qsr"] | {"warmup": None},
    "hierarchical": METHODS["hierarchical_sgd"],
    "consensus_control": METHODS["consensus_control"],
}
OUTER_OPTIONS: dict[str, dict[str, Any]] = {
    "slowmo": {"beta": 0.4, "alpha": 0.9},
    "diloco": {"lr": 0.6, "momentum": 0.8, "nesterov": False},
    "isoloco": {"lr": 0.6, "momentum": 0.8},
    "rprop": {"lr": 0.01},  # one of torch's, whose state does not start from zeros
}
WIRE_OPTIONS: dict[str, dict[str, Any]] = {
    **{name: {} for name in ("none", "bfloat16", "int8", "int4", "sign")},
    "rotated": {"bits": 4},
    **{name: {"fraction": 0.3} for name in ("top_k", "top_k_2_bits", "random_k")},
}


def row(method: str, **options: Any) -> dict[str, Any]:
    """The arguments of `wrap`."""
    has_neighbours = PRESETS[method](**typical(PRESETS[method])).needs_topology
    topology = {"topology": "path"} if has_neighbours else {}
    return {"algorithm": method, **METHODS[method], **topology, **options}


ROWS: dict[str, dict[str, Any]] = {
    **{method: row(method) for method in METHODS},
    **{
        f"schedule {name}": row("gossip_sgd", schedule={"name": name, **options})
        for name, options in SCHEDULE_OPTIONS.items()
    },
    **{
        f"outer {name}": row("local_sgd", outer={"name": name, **options})
        for name, options in OUTER_OPTIONS.items()
    },
    **{
        f"wire {name}": row("streaming_diloco", wire={"name": name, **options})
        for name, options in WIRE_OPTIONS.items()
    },
    **{
        f"clip_changes in {method}": row(method, clip_changes=1.0)
        for method in ("local_sgd", "gossip_pga", "diloco", "streaming_diloco", "parallel_sgd")
    },
    **{
        f"pace in {method}": row(method, pace="by_speed")
        for method in ("diloco", "streaming_diloco", "qsr")
    },
    "ddp_recipe": row("gossip_aga", **RECIPE),
    "ddp_recipe with bits": row("gossip_pga", bits=16, overlap=True, **RECIPE),
    "within ddp_warmup": row("local_sgd", **RECIPE | {"ddp_warmup": BETWEEN + 1}),
    "bits": row("parallel_sgd", bits=2),
    "bits and overlap": row("gossip_pga", bits=2, overlap=True),
    "bits in diloco": row("diloco", bits=4, outer_device="cpu"),
    "overlap with pace": row("local_sgd", overlap=True, pace="by_speed"),
    "overlap in choco_sgd": row("choco_sgd", overlap=True),
    "wire between neighbours": row("gossip_cta", wire={"name": "int8"}, seed=7),
    "gossip_period": row("gossip_pga", gossip_period=3, topology="one_peer_exponential"),
    "buffers": row("gossip_pga", buffers="local", timeout_s=60),
    "outer_device": row("streaming_diloco", outer_device="cpu"),
    "mesh": row("diloco", mesh="two workers of two processes"),
}
NO_OPTIONS = {"model", "optimizer", "options", "over"}  # with `over`, save and load are refused


def test_every_option_has_a_row(group_of_one):
    options = {
        *inspect.signature(decentral.wrap).parameters,
        *SHARED,
        *SENDING,
        *PARTS,
    } - NO_OPTIONS
    assert options - {option for each in ROWS.values() for option in each} == set()
    for table, rows in (
        ({name: PRESETS[name] for name in METHODS}, METHODS),
        (SCHEDULES, SCHEDULE_OPTIONS),
        (OUTER, OUTER_OPTIONS),
        (COMPRESSORS, WIRE_OPTIONS),
    ):
        for name, make in table.items():
            assert inspect.signature(make).parameters.keys() - RECIPE == {*rows[name]}, name
    for name in PRESETS.keys() - METHODS.keys():
        model, options = nn.Linear(2, 1), typical(PRESETS[name])
        with pytest.raises(decentral.UserError, match="decentral run"):
            decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), name, "ring", **options)


class Loop:
    """A user's script. `state`: of model, optimizer and scheduler, to load before `wrap`."""

    def __init__(self, arguments, state=None, dtype=torch.float32):
        torch.manual_seed(0)
        layers = nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Linear(5, 3), nn.Linear(3, 2)
        self.model: Any = nn.Sequential(*layers).to(dtype)
        if "mesh" in arguments:
            self.model = nn.parallel.DistributedDataParallel(self.model)
            mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "inside"))
            arguments = arguments | {"mesh": mesh["worker"]}
        make = PRESETS[arguments["algorithm"]]
        momentum = 0.0 if make(**typical(make)).rule.plain_sgd else 0.5
        own = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=momentum)
        if "ddp_recipe" in arguments:
            own = torch.optim.AdamW(self.model.parameters(), lr=0.05, betas=(0.9, 0.95))
        self.scheduler = torch.optim.lr_scheduler.StepLR(own, 7, gamma=0.7)
        if state is not None:
            self.load(state, own)
        self.optimizer = decentral.wrap(self.model, own, **arguments)

    def train(self, stop):
        rank, optimizer = dist.get_rank(), self.optimizer

        def seconds(*_):  # each worker has another speed, and that changes
            return 3.0 + rank * optimizer.steps

        with mock.patch.object(StepTimer, "end_step", seconds):
            for step in range(optimizer.steps, stop):
                if not optimizer.rests():
                    generator = torch.Generator().manual_seed(100 * rank + step)
                    x = torch.randn(6, 4, generator=generator).to(next(self.model.parameters()))
                    optimizer.zero_grad()
                    loss = (self.model(x) - (1 + rank) * x[:, :2]).square().mean()
                    loss.backward()
                    optimizer.step(loss=loss)
                self.scheduler.step()
        return self

    def state(self):
        file = io.BytesIO()
        torch.save(
            [each.state_dict() for each in (self.model, self.optimizer, self.scheduler)], file
        )
        return torch.load(io.BytesIO(file.getvalue()), weights_only=True)

    def load(self, state, optimizer=None):
        parts = self.model, optimizer or self.optimizer, self.scheduler
        for part, saved in zip(parts, copy.deepcopy(state), strict=True):
            with torch.optim.preserve_state_dtype_on_load(False):
                part.load_state_dict(saved)
        return self

    def end(self):
        """The model, after the last steps."""
        self.train(STEPS).optimizer.restart()  # which waits for what is in flight
        return [tensor.tolist() for tensor in self.model.state_dict().values()]


def resumed_in_all_ways(rank, name, folder):
    """The ways in which a resumed loop ends otherwise than one that nobody stops."""
    arguments = ROWS[name]
    expected, saving, states, ends = Loop(arguments).end(), Loop(arguments), {}, {}
    for stop in AT, BETWEEN:
        states[stop] = saving.train(stop).state()
    decentral.save(folder, saving.model, saving.optimizer, scheduler=saving.scheduler).result()
    ends["the loop that has saved"], loop = saving.end(), Loop(arguments)
    decentral.load(folder, loop.model, loop.optimizer, scheduler=loop.scheduler)
    ends["load"] = loop.end()
    ends["state_dict after wrap"] = Loop(arguments).load(states[AT]).end()
    ends["state_dict before wrap"] = Loop(arguments, states[BETWEEN]).end()
    assert torch.tensor(expected[0]).isfinite().all()
    return [way for way, end in ends.items() if end != expected]


@pytest.mark.parametrize("name", ROWS)
@pytest.mark.nightly_except("streaming_diloco", "mesh", "bits and overlap")
def test_a_resumed_loop_ends_with_the_same_bits(tmp_path, name):
    processes = 4 if "mesh" in ROWS[name] else WORKERS
    assert run_on_ranks(processes, resumed_in_all_ways, name, tmp_path) == [[]] * processes


# A state that the optimizer has loaded before `wrap`.


def as_stored_by_0_2(state):
    """Without the plain numbers, which that release did not store."""
    for of_parameter in state[1]["state"].values():
        for key in [key for key in of_parameter if key.startswith("decentral_number_")]:
            del of_parameter[key]
    return state


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
@pytest.mark.parametrize(
    ("dtype", "stored"),
    [(torch.bfloat16, lambda state: state), (torch.float32, as_stored_by_0_2)],
    ids=["bfloat16", "0.2"],
)
def test_a_state_survives_the_rounding_of_torch(group_of_one, dtype, stored):
    first = Loop(ROWS["diloco"], dtype=dtype).train(259)  # no number of bfloat16
    second = Loop(ROWS["diloco"], stored(first.state()), dtype)
    assert second.optimizer.steps == 259
    torch.testing.assert_close(
        second.train(265).state()[0], first.train(265).state()[0], rtol=0, atol=0
    )


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_a_state_that_torch_has_rounded_is_refused(group_of_one):
    state = as_stored_by_0_2(Loop(ROWS["diloco"], dtype=torch.bfloat16).train(5).state())
    with pytest.raises(decentral.UserError, match=r"rounded .* load the state after wrap"):
        Loop(ROWS["diloco"], state, torch.bfloat16)
    assert Loop(ROWS["diloco"], dtype=torch.bfloat16).load(state).optimizer.steps == 5
    state = Loop(ROWS["diloco"]).train(5).state()
    with pytest.raises(decentral.UserError, match=r"rounded .* to torch\.bfloat16"):
        Loop(ROWS["diloco"], state, torch.bfloat16)


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_a_state_of_another_schedule_is_refused(group_of_one):
    with pytest.raises(decentral.UserError, match="that of another averaging schedule"):
        Loop(ROWS["local_sgd"], Loop(ROWS["qsr"]).train(3).state())


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step", "ignore:torch.distributed is disabled")
@pytest.mark.parametrize("stored", [lambda state: state, as_stored_by_0_2], ids=["now", "0.2"])
def test_torchs_checkpoint_loads_into_a_new_optimizer(group_of_one, tmp_path, stored):
    first, second = Loop(ROWS["diloco"]).train(5), Loop(ROWS["diloco"])
    dcp.save(
        dict(enumerate(stored(get_state_dict(first.model, first.optimizer)))),
        checkpoint_id=tmp_path,
    )
    into = dict(enumerate(get_state_dict(second.model, second.optimizer)))
    dcp.load(into, checkpoint_id=tmp_path)
    set_state_dict(
        second.model, second.optimizer, model_state_dict=into[0], optim_state_dict=into[1]
    )
    second.scheduler.load_state_dict(first.scheduler.state_dict())
    assert second.end() == first.end()


def through_torchs_checkpoint(rank, name, folder, in_process=False):
    """Return whether one folder for all workers resumes as if all had loaded the first worker."""
    saved, loop = Loop(ROWS[name]).train(BETWEEN), Loop(ROWS[name])
    first = [saved.state()]
    dist.broadcast_object_list(first)
    names = "model_state_dict", "optim_state_dict"
    state, into = (
        dict(zip(names, get_state_dict(each.model, each.optimizer), strict=True))
        for each in (saved, loop)
    )
    if in_process:
        multiprocessing.current_process().daemon = False  # so that it may have a child
        os.environ["MASTER_ADDR"] = "127.0.0.1"
        kind = dcp.state_dict_saver.AsyncCheckpointerType.PROCESS
        dcp.async_save(state, checkpoint_id=folder, async_checkpointer_type=kind).result()
    else:
        dcp.save(state, checkpoint_id=folder)
    dcp.load(into, checkpoint_id=folder)
    set_state_dict(loop.model, loop.optimizer, **into)
    loop.scheduler.load_state_dict(saved.scheduler.state_dict())
    return loop.end() == Loop(ROWS[name]).load(first[0]).end()


@pytest.mark.parametrize("name", ["local_sgd", "diloco"])
def test_torchs_checkpoint_takes_everything_from_the_first_worker(name, tmp_path):
    assert all(run_on_ranks(WORKERS, through_torchs_checkpoint, name, tmp_path))


@pytest.mark.nightly
def test_async_save_in_a_process_takes_everything_from_the_first_worker(tmp_path):
    assert all(run_on_ranks(WORKERS, through_torchs_checkpoint, "local_sgd", tmp_path, True))


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_the_weights_may_come_after_wrap_and_the_state_before(group_of_one):
    first = Loop(ROWS["diloco"]).train(5)
    weights, *others = first.state()
    second = Loop(ROWS["diloco"], [Loop(ROWS["diloco"]).model.state_dict(), *others])
    second.model.load_state_dict(weights)
    assert second.end() == first.end()


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_a_launched_loop_cannot_take_the_state_of_another_run(group_of_one):
    state, launched = Loop(ROWS["diloco"]).train(5).state(), mock.Mock(worker=0, processes=[1])
    with (
        mock.patch.object(Launched, "current", launched),
        pytest.raises(decentral.UserError, match="loaded the state of another run"),
    ):
        Loop(ROWS["diloco"], state)


def test_adam_loads_a_state_in_which_a_layer_has_had_no_gradient(group_of_one):
    def begin(state=None):
        torch.manual_seed(0)
        model = nn.ModuleList([nn.Linear(2, 1), nn.Linear(2, 1)])
        own = torch.optim.AdamW(model.parameters(), lr=0.1)
        if state is not None:
            model.load_state_dict(state[0])
            with torch.optim.preserve_state_dtype_on_load(False):
                own.load_state_dict(state[1])
        return model, decentral.wrap(model, own, "diloco", period=2)

    def train(model, optimizer, layer):
        optimizer.zero_grad()
        model[layer](torch.ones(2)).backward()
        optimizer.step()
        return copy.deepcopy((model.state_dict(), optimizer.state_dict()))

    first = begin()
    second = begin(train(*first, 0))
    torch.testing.assert_close(train(*second, 1)[0], train(*first, 1)[0], rtol=0, atol=0)


def loading_the_first(rank, name):
    """All load the state of the first worker, as scripts for DDP do. Returns what is left of the
    method's tensors if they load it before `wrap`, and whether they end alike if they do after."""
    states = [Loop(ROWS[name]).train(BETWEEN).state()]
    dist.broadcast_object_list(states)
    before = Loop(ROWS[name], states[0])
    kept = {key for state in before.optimizer.state.values() for key in state}
    return kept, before.end() == Loop(ROWS[name]).load(states[0]).end()


@pytest.mark.parametrize(
    ("name", "of_place"),
    [
        ("gradient_tracking", "decentral_mixed_tracker"),
        ("wire int8", "decentral_all_message_1"),
        ("bits and overlap", "decentral_all_overlap_first"),
    ],
)
def test_if_all_load_the_state_of_one_worker_all_forget_its_place(name, of_place):
    for kept, ends_alike in run_on_ranks(WORKERS, loading_the_first, name):
        assert of_place not in kept
        assert ends_alike


def with_an_average_in_flight(rank):
    """Return the consensus distance after things that a script may do between two steps."""
    arguments = ROWS["bits and overlap"]
    averaged, restarted, frozen = (Loop(arguments) for _ in range(3))
    averaged.train(AT).optimizer.average()
    averaged.optimizer.param_groups[0]["lr"] = 0.0
    distances = [averaged.train(AT + 2).optimizer.consensus_distance()]
    restarted.train(AT).optimizer.restart()  # from models that differ
    restarted.train(AT + 1).optimizer.average()
    state = frozen.train(AT).state()
    frozen.model[0].requires_grad_(False)
    frozen.train(AT + 1).optimizer.average()
    for loop in restarted, frozen, Loop(arguments | {"bits": 4}).load(state):
        loop.optimizer.param_groups[0]["lr"] = 0.0
        distances.append(loop.train(40).optimizer.consensus_distance())
        loop.optimizer.average()
    return distances


@pytest.mark.nightly
def test_a_script_may_average_restart_freeze_or_change_bits_with_an_average_in_flight():
    assert max(run_on_ranks(WORKERS, with_an_average_in_flight)[0]) < 1e-5


def loading_on_one(rank):
    state = Loop(ROWS["diloco"]).train(5).state()
    with pytest.raises(decentral.UserError) as error:
        Loop(ROWS["diloco"], None if rank else state)
    return str(error.value)


def test_a_state_that_only_one_worker_has_loaded_is_refused():
    for told in run_on_ranks(2, loading_on_one):
        assert "the step of the optimizer's state is 5 on rank 0 but missing on rank 1" in told
