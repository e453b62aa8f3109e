"""Moving averages of weights, in the model or beside it, have their mean inside `averaged`."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def flat(tensors):
    whole = (t.full_tensor() if hasattr(t, "full_tensor") else t for t in tensors)
    return torch.cat([t.detach().flatten() for t in whole]).tolist()


def with_teacher(rank, sharded):
    """The teacher's, a copy's and a list's weights: before, inside and after the block; the end."""
    torch.manual_seed(0)
    student = nn.Linear(3, 5).double()
    teacher, outside = (copy.deepcopy(student).requires_grad_(False) for _ in range(2))
    constant = nn.Linear(3, 7).double().requires_grad_(False)
    model = nn.ModuleList([student, teacher, constant])
    if sharded:  # a worker of one process, and one of two
        group = [dist.new_group(ranks) for ranks in ([0], [1, 2])][rank > 0]
        for module in (*model, outside):
            fully_shard(module, mesh=DeviceMesh.from_group(group, "cpu"))
    listed = [p.detach().clone() for p in student.parameters()]
    optimizer = torch.optim.SGD(student.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=4)
    averages = [[*teacher.parameters()], [*outside.parameters()], listed]
    torch.manual_seed(rank)
    for _ in range(8):
        optimizer.zero_grad()
        student(torch.randn(4, 3).double()).square().mean().backward()
        optimizer.step()
        with torch.no_grad():
            for share, average in zip((0.1, 0.2, 0.3), averages, strict=True):
                for own, new in zip(average, student.parameters(), strict=True):
                    own.lerp_(new, share)
    tensors, unchanged = [t for of in averages for t in of], flat(constant.parameters())
    before = flat(tensors)
    with optimizer.averaged(outside, listed):
        inside = flat(tensors)
        assert flat(constant.parameters()) == unchanged
    assert flat(tensors) == before
    optimizer.average(outside, listed)
    assert flat(tensors) == inside
    return before, inside


@pytest.mark.parametrize("sharded", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_a_teacher_and_copies_have_their_mean_inside_averaged(sharded):
    found = torch.tensor(run_on_ranks(3, with_teacher, sharded), dtype=torch.float64)
    before, inside = found[: 2 if sharded else 3].unbind(1)
    assert (before[0] != before[1]).all()
    torch.testing.assert_close(inside, before.mean(0).expand_as(inside), rtol=0, atol=1e-12)


def with_wrong_copies(rank):
    model = nn.Linear(2, 1)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters()), "local_sgd", period=4)
    with pytest.raises(decentral.UserError, match=r"a module or a list of tensors.*got object"):
        optimizer.average(object())  # pyright: ignore
    with pytest.raises(decentral.UserError, match="averages the model and a copy of it"):
        optimizer.average(*[copy.deepcopy(model)] * rank)


def test_all_workers_must_name_a_copy():
    run_on_ranks(2, with_wrong_copies)
