"""Moving averages of weights, in the model or beside it, have their mean inside `averaged`."""

import copy

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import prune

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


def with_weight_of_rank(rank):
    model = nn.Linear(2, 1, bias=False)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 1), "local_sgd", period=9)
    nn.init.zeros_(model.weight)
    for factor in 0, -rank:
        (factor * model.weight.sum()).backward()
        optimizer.step()
    return model, optimizer


def under_autocast(rank):
    model, optimizer = with_weight_of_rank(rank)
    x = torch.ones(2)
    with torch.no_grad(), torch.autocast("cpu", torch.bfloat16):
        before = model(x).item()
        with optimizer.averaged():
            inside = model(x).item()
        return before, inside, model(x).item()


def test_autocast_uses_the_mean_inside_averaged_and_the_own_weights_after_it():
    assert run_on_ranks(2, under_autocast) == [(0, 1, 0), (2, 1, 2)]


def with_added_buffers(rank):
    model, optimizer = with_weight_of_rank(rank)
    for name in ("a", "b") if rank else ("b", "a"):
        model.register_buffer(name, torch.full((3 if name == "a" else 1,), float(rank)))
    with optimizer.averaged():
        assert flat([model.a, model.b]) == [0.5] * 4
    assert flat([model.a, model.b]) == [rank] * 4
    optimizer.average()
    assert flat([model.a, model.b]) == [0.5] * 4


def test_buffers_added_after_wrap_are_averaged():
    run_on_ranks(2, with_added_buffers)


def with_different_buffers(rank):
    for name, size in ("a", rank + 1), ("ab"[rank], 1), ("a", rank):
        model, optimizer = with_weight_of_rank(rank)
        model.register_buffer(name, torch.ones(size) if size else None)
        with pytest.raises(decentral.UserError, match="must have the same buffers"):
            optimizer.average()
    model, optimizer = with_weight_of_rank(rank)
    prune.custom_from_mask(model, "weight", torch.eye(2)[None, rank])
    with pytest.raises(decentral.UserError, match="weight_mask differs"):
        optimizer.average()
    assert flat([model.weight_orig]) == [rank] * 2
    model.weight_mask.copy_(torch.eye(2)[0])
    optimizer.average()
    assert flat([model.weight_orig]) == [0.5] * 2


def test_added_buffers_without_a_mean_are_refused():
    run_on_ranks(2, with_different_buffers)
