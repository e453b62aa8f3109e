"""`wrap` keeps DistributedDataParallel inside a worker, whatever the loop does with it."""

import copy
import pickle
from contextlib import nullcontext
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed._composable.replicate import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.nn.parallel import DistributedDataParallel as DDP

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def network(normalises: bool = True) -> nn.Sequential:
    torch.manual_seed(5)
    middle = nn.BatchNorm1d(5) if normalises else nn.Tanh()
    return nn.Sequential(nn.Linear(4, 5), middle, nn.Linear(5, 2)).double()


def batch(rank: int, step: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(100 * rank + step)
    return torch.randn(6, 4, generator=generator, dtype=torch.float64)


def wrapped(model: nn.Module, **options: Any) -> Any:
    own = torch.optim.SGD(model.parameters(), lr=0.1)
    return decentral.wrap(model, own, "local_sgd", period=3, **options)


def train(ranks, model, optimizer, before=lambda: nullcontext()):
    """The state after five steps on the batches of `ranks`: two steps after the last average."""
    for step in range(5):
        optimizer.zero_grad()
        with before():
            model(torch.cat([batch(rank, step) for rank in ranks])).square().mean().backward()
        optimizer.step()
    return [tensor.clone() for tensor in model.state_dict().values()]


def setting_flags(ddp):
    """As nanoGPT does before each backward pass, and Lightning after each forward pass."""
    ddp.require_backward_grad_sync = ddp.require_forward_param_sync = True
    return nullcontext()


def as_model(before=setting_flags, **options):
    def loop(rank):
        ddp = DDP(network(), **options)
        optimizer = wrapped(ddp)
        assert type(ddp) is DDP
        return train([rank], ddp, optimizer, lambda: before(ddp))

    return loop


def around(rank):
    ddp = DDP(network())
    return train([rank], ddp, wrapped(ddp.module), lambda: setting_flags(ddp))


def inside(rank):
    model = network()
    model[1] = DDP(model[1])
    return train([rank], model, wrapped(model), lambda: setting_flags(model[1]))


def replicated(rank):
    model = replicate(network())
    return train([rank], model, wrapped(model))


def after_a_step_of_ddp(rank):
    ddp = DDP(network(), gradient_as_bucket_view=True)
    ddp(batch(rank, 0)).sum().backward()
    ddp.module.load_state_dict(network().state_dict())
    return train([rank], ddp, wrapped(ddp), lambda: setting_flags(ddp))


def compiled(rank):
    ddp = DDP(network())
    model = torch.compile(ddp, backend="eager")
    return train([rank], model, wrapped(model), lambda: setting_flags(ddp))


def with_python_reducer(rank):
    with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
        return as_model()(rank)


def copied(rank):
    ddp = DDP(network())
    optimizer = wrapped(ddp)
    for other in copy.deepcopy(ddp), pickle.loads(pickle.dumps(ddp)):
        torch.testing.assert_close(other(batch(rank, 0)), network()(batch(rank, 0)))
    return train([rank], ddp, optimizer)


LOOPS = {
    "flags are set": as_model(),
    "no_sync": as_model(DDP.no_sync),
    "static_graph": as_model(static_graph=True),
    "find_unused_parameters": as_model(find_unused_parameters=True),
    "around the model": around,
    "inside the model": inside,
    "replicate": replicated,
    "after a step of DDP": after_a_step_of_ddp,
    "compiled": compiled,
    "python_reducer": with_python_reducer,
    "copied": copied,
}


def with_and_without(rank, name):
    model = network()
    return train([rank], model, wrapped(model)), LOOPS[name](rank)


@pytest.mark.parametrize("name", LOOPS)
def test_ddp_over_the_workers_stays_off(name):
    ends = run_on_ranks(2, with_and_without, name)
    for plain, in_ddp in ends:
        torch.testing.assert_close(in_ddp, plain, rtol=1e-12, atol=1e-12)
    assert not torch.equal(ends[0][0][0], ends[1][0][0]), "each follows its own gradients"


def in_lightning(rank):
    """The state after manual optimisation, where Lightning starts DDP's all-reduce itself."""
    from lightning.pytorch.overrides.distributed import prepare_for_backward

    ddp, model = DDP(network()), network()
    optimizer = wrapped(ddp)
    for step in range(5):
        optimizer.zero_grad()
        loss = ddp.module(batch(rank, step)).square().mean()
        ddp.require_backward_grad_sync = True
        prepare_for_backward(ddp, loss)
        loss.backward()
        optimizer.step()
    return train([rank], model, wrapped(model)), [*ddp.state_dict().values()]


@pytest.mark.system
def test_ddp_stays_off_when_lightning_optimises_manually():
    pytest.importorskip("lightning")
    for plain, in_ddp in run_on_ranks(2, in_lightning):
        torch.testing.assert_close(in_ddp, plain, rtol=1e-12, atol=1e-12)


def two_by_two(rank, options):
    """The state with DDP over all four processes, and with the batches of a worker in each."""
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("worker", "inside"))["worker"]
    ddp, model = DDP(network(False), **options), network(False)
    own = [rank // 2 * 2, rank // 2 * 2 + 1]
    return train(own, model, wrapped(model, mesh=mesh)), train([rank], ddp, wrapped(ddp, mesh=mesh))


@pytest.mark.parametrize("option", ["static_graph", "find_unused_parameters", "init_sync"])
def test_ddp_over_all_processes_averages_inside_each_worker(option):
    ends = run_on_ranks(4, two_by_two, {option: True})
    for plain, in_ddp in ends:
        torch.testing.assert_close(in_ddp, plain, rtol=1e-12, atol=1e-12)
    assert not torch.equal(ends[0][1][0], ends[2][1][0]), "the workers differ"


def hook_before(rank):
    ddp = DDP(network())
    ddp.register_comm_hook(None, fp16_compress_hook)
    wrapped(ddp)


def hook_after(rank):
    ddp = DDP(network())
    optimizer = wrapped(ddp)
    ddp.register_comm_hook(None, fp16_compress_hook)
    train([rank], ddp, optimizer)


def built_in_hook(rank):
    ddp = DDP(network())
    ddp._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    wrapped(ddp)


def hook_of_replicate(rank):
    model: Any = replicate(network())
    model.register_comm_hook(None, fp16_compress_hook)
    wrapped(model)


def delayed(rank):
    model = network().float()
    named = [*model.named_parameters()][:2]
    options = {"delay_all_reduce_named_params": named, "param_to_hook_all_reduce": named[0][1]}
    wrapped(DDP(model, bucket_cap_mb=1, **options))


def joined(rank):
    ddp = DDP(network())
    optimizer = wrapped(ddp)
    with ddp.join():
        train([rank], ddp, optimizer)


def older_fsdp(rank):
    wrapped(FullyShardedDataParallel(network(), device_id=torch.device("cpu")))


def worker_without_ddp(rank):
    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("worker", "inside"))
    model = network()
    train([rank], model, wrapped(model, mesh=mesh["worker"]))


REFUSED = {
    hook_before: "no communication hook between them, but it has fp16_compress_hook; remove it",
    hook_after: "but it has fp16_compress_hook",
    built_in_hook: "FP16_COMPRESS",
    hook_of_replicate: "but it has fp16_compress_hook",
    delayed: "with delay_all_reduce_named_params it would still do so",
    joined: "use `with optimizer.join():` in its place",
    older_fsdp: "FullyShardedDataParallel shards the model over the ranks [0, 1]",
    worker_without_ddp: "the ranks [0, 1] train one model together, but they have different",
}


def refusal(rank, loop):
    with pytest.raises(decentral.UserError) as error:
        loop(rank)
    return str(error.value)


@pytest.mark.parametrize("loop", REFUSED, ids=lambda loop: loop.__name__)
def test_what_cannot_be_kept_inside_a_worker_is_refused(loop):
    for told in run_on_ranks(2, refusal, loop):
        assert REFUSED[loop] in told
