"""What a script can do with torch's fp16 hook, it can do with ours: 2 machines of 2 processes."""

import copy
import gc
import io
import time
import weakref
from datetime import timedelta
from unittest import mock

import psutil
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import prune

import decentral
from decentral.wrapper.comm_hook.exchanges import LocalExchanges
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def ddp(**options):
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(64, 45), nn.Tanh(), nn.Linear(45, 3))
    return DistributedDataParallel(layers, **options)


def ours(model):
    decentral.compress_gradients(model, 8, machine=dist.get_rank() // 2)
    return model


def fp16(model):
    model.register_comm_hook(None, fp16_compress_hook)


def inputs():
    return torch.randn(5, 64, generator=torch.Generator().manual_seed(dist.get_rank()))


def backward(model):
    model(inputs()).square().mean().backward()


def gradient(model, step=backward):
    model.zero_grad()
    step(model)
    return torch.cat([p.grad.flatten() for p in model.parameters()])


def sum_of_ranks(group):
    total = torch.tensor(float(dist.get_rank()))
    if group != dist.GroupMember.NON_GROUP_MEMBER:
        dist.all_reduce(total, group=group)
    return total


def saved_and_loaded(model):
    torch.save(model, file := io.BytesIO())
    return gradient(torch.load(io.BytesIO(file.getvalue()), weights_only=False))


def message_across_backward(model):
    rank, received = dist.get_rank(), torch.zeros(1)
    work = dist.irecv(received, rank ^ 1)
    gradient(model)
    dist.send(torch.tensor([float(rank)]), rank ^ 1)
    work.wait()
    return received


def collective_inside_backward(model):
    with model.module[0].weight.register_hook(lambda g: g * sum_of_ranks(dist.group.WORLD)):
        return gradient(model)


def pruned(model):
    prune.l1_unstructured(model.module[0], "weight", 0.5)
    gradient(model)
    return model.module[0].weight.detach() == 0


USES = {
    "deepcopy": lambda model: gradient(copy.deepcopy(model)),
    "AveragedModel": lambda model: torch.optim.swa_utils.AveragedModel(model)(inputs()).detach(),
    "torch.save": saved_and_loaded,
    "load_state_dict": lambda model: len(model.load_state_dict(model.state_dict()).missing_keys),
    "compiled step": lambda model: gradient(model, torch.compile(backward, backend="eager")),
    "autocast": lambda model: gradient(model, torch.autocast("cpu")(backward)),
    "evaluation": lambda model: torch.no_grad()(model)(inputs()),
    "group of some": lambda model: sum_of_ranks(dist.new_group([0, 2, 3])),
    "group of each machine": lambda model: sum_of_ranks(dist.new_subgroups(2)[0]),
    "device mesh": lambda model: sum_of_ranks(init_device_mesh("cpu", (2, 2)).get_group(0)),
    "own message": message_across_backward,
    "own collective": collective_inside_backward,
    "prune": pruned,
}


def compare_uses(rank, use_comes_first):
    def outcome(register, use):
        model = ddp()
        if not use_comes_first:
            register(model)
        result = use(model)
        if use_comes_first:
            register(model)
        return result, gradient(model)

    for name, use in USES.items():
        for found, expected in zip(outcome(ours, use), outcome(fp16, use), strict=True):
            found, expected = torch.as_tensor(found).float(), torch.as_tensor(expected).float()
            assert (found - expected).norm() <= 0.03 * expected.norm(), name  # 8 bits: about 1%
    torch.compiler.reset()


@pytest.mark.parametrize("use_comes_first", [False, True])
@pytest.mark.nightly_except("True")
def test_each_use_of_a_ddp_gives_what_it_gives_with_the_fp16_hook(use_comes_first):
    run_on_ranks(4, compare_uses, use_comes_first)


def resources(rank):
    process = psutil.Process()
    gradient(ours(ddp()))
    before = process.num_fds(), process.num_threads()
    models = [weakref.ref(ours(ddp()).module[0].weight) for _ in range(3)]
    gc.collect()
    assert process.num_fds() <= before[0]
    assert process.num_threads() <= before[1]
    assert all(model() is None for model in models)


def test_a_call_leaves_no_descriptors_threads_or_models():
    run_on_ranks(4, resources)


def with_short_timeout(rank):
    dist.barrier()
    model = ddp(process_group=dist.new_group(timeout=timedelta(seconds=3)))
    with (
        mock.patch("decentral.wrapper.comm_hook.hook.is_worth_compiling", return_value=True),
        mock.patch(
            "decentral.wrapper.comm_hook.hook.compile_codec",
            side_effect=lambda *_, **__: time.sleep(2 * rank),
        ),
    ):
        ours(model)
    gradient(model)
    gradient(model)  # DDP has rebuilt its buckets, so only the hook communicates from here on
    if rank == 0:
        with pytest.raises(RuntimeError, match="Timed out waiting 3000ms"):
            gradient(model)
    dist.barrier()


@pytest.mark.nightly
def test_the_scripts_timeout_applies_within_a_machine_but_not_to_compiling():
    run_on_ranks(4, with_short_timeout)


def summed(rank):
    local = LocalExchanges(dist.group.WORLD, [3, 0, 1, 4, 2], torch.device("cpu"))
    tensor = torch.tensor([10.0**rank])
    local.sum_(tensor)
    local.broadcast_(tensor)
    return tensor.item()


def test_each_process_of_a_machine_counts_once():
    assert run_on_ranks(5, summed) == [11111] * 5
