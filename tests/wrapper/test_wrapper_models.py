"""`wrap` with the models and optimizers that people train, and with what they do to them."""

import copy
import pickle
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import decentral
from decentral.network import gossip
from decentral.wrapper.core.model import fingerprint
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def network(dtype=torch.float64) -> Any:
    torch.manual_seed(5)
    return nn.Sequential(nn.Linear(4, 6), nn.LayerNorm(6), nn.Linear(6, 2)).to(dtype)


def train(rank, model, optimizer, start, stop):
    for step in range(start, stop):
        generator = torch.Generator().manual_seed(100 * rank + step)
        x = torch.randn(5, 4, generator=generator, dtype=torch.float64)
        optimizer.zero_grad()
        model(x.to(next(model.parameters()).dtype)).square().mean().backward()
        optimizer.step()
    return weights(model)


def weights(model):
    return torch.cat([p.detach().flatten().double() for p in model.parameters()])


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=0.02)


def refused(call, *arguments, **options):
    with pytest.raises(decentral.UserError) as error:
        call(*arguments, **options)
    return str(error.value)


def sharded_over_all(rank):
    model = network()
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    return refused(decentral.wrap, model, adamw(model), "local_sgd", period=2)


def sharded_after_wrap(rank):
    model = network()
    optimizer = decentral.wrap(model, adamw(model), "local_sgd", period=2)
    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    return refused(train, rank, model, optimizer, 0, 1)


def averaged_after_wrap(rank):
    model = network()
    optimizer = decentral.wrap(model, adamw(model), "local_sgd", period=2)
    return refused(train, rank, nn.parallel.DistributedDataParallel(model), optimizer, 0, 1)


def other_weights(rank):
    model = network()
    optimizer = decentral.wrap(model, adamw(model), "local_sgd", period=2)
    with torch.no_grad():
        model[0].weight.add_(rank)
    return refused(train, rank, model, optimizer, 0, 1)


REFUSED = {
    sharded_over_all: 'as in fully_shard(model, mesh=mesh["shard"])',
    sharded_after_wrap: "0.weight was replaced after wrap",
    averaged_after_wrap: "all workers have the same gradient",
    other_weights: "the workers start from different weights",
}


@pytest.mark.parametrize("case", REFUSED, ids=lambda case: case.__name__)
def test_what_would_train_wrongly_is_refused(case):
    for told in run_on_ranks(2, case):
        assert REFUSED[case] in told


def clipped(rank, kind, clip, scales=False):
    """The weights after steps that clip the mean of two batches' gradients, and the bytes sent."""
    model = network()
    run = nn.parallel.DistributedDataParallel(model) if kind == "ddp" else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    if kind != "ddp":
        optimizer = decentral.wrap(model, optimizer, "parallel_sgd")
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, enabled=scales)
    generator = torch.Generator().manual_seed(rank)
    for _ in range(4):
        optimizer.zero_grad()
        for _ in range(2):
            x = torch.randn(5, 4, generator=generator, dtype=torch.float64)
            scaler.scale(run(x).square().mean()).backward()
            if kind == "often":
                optimizer.average_gradients()
        scaler.unscale_(optimizer)
        if clip:
            if kind == "once":
                optimizer.average_gradients()
            nn.utils.clip_grad_norm_(model.parameters(), clip)
        scaler.step(optimizer)
        scaler.update()
    return weights(model), getattr(optimizer, "bytes_sent", 0)


def clipped_in_all_ways(rank):
    ways = {"ddp": ("ddp", 0.1), "once": ("once", 0.1), "often": ("often", 0.1)}
    ways |= {"scaled": ("once", 0.1, True), "unclipped": ("once", 0.0)}
    return {name: clipped(rank, *options) for name, options in ways.items()}


def test_averaged_gradients_are_clipped_as_in_ddp():
    for seen in run_on_ranks(2, clipped_in_all_ways):
        for way in ("once", "often", "scaled"):
            torch.testing.assert_close(seen[way][0], seen["ddp"][0], rtol=1e-12, atol=1e-12)
        assert seen["once"][1] == seen["unclipped"][1], "each gradient is averaged once"


def two_precisions(rank):
    model = network(torch.bfloat16)
    model[1].float()  # the norm
    forward = model[1].forward
    model[1].forward = lambda x: forward(x.float()).bfloat16()
    optimizer = decentral.wrap(model, adamw(model), "local_sgd", period=2)
    train(rank, model, optimizer, 0, 2)
    return [p.dtype for p in model.parameters()], weights(model), optimizer.bytes_sent


def test_a_model_may_have_several_precisions():
    first, second = run_on_ranks(2, two_precisions)
    half, full = torch.bfloat16, torch.float32
    assert first[0] == [half, half, full, full, half, half]
    assert torch.equal(first[1], second[1])
    assert first[2] + second[2] == 2 * 4 * len(first[1])  # a ring all-reduce of float32


def in_pieces(rank, piece_bytes):
    with mock.patch.object(gossip, "GOSSIP_PIECE_BYTES", piece_bytes):
        model = network()
        model[1].float()
        forward = model[1].forward
        model[1].forward = lambda x: forward(x.float()).double()
        optimizer = decentral.wrap(model, adamw(model), "gossip_pga", "ring", period=3)
        return train(rank, model, optimizer, 0, 5)


def test_a_model_may_travel_in_pieces_that_cut_its_parameters():
    whole = run_on_ranks(3, in_pieces, 2**20)
    cut = run_on_ranks(3, in_pieces, 60)
    assert torch.equal(torch.stack(whole), torch.stack(cut))
    assert not torch.equal(whole[0], whole[1])


def in_bfloat16(rank):
    model = network(torch.bfloat16)
    optimizer = decentral.wrap(model, adamw(model), "local_sgd", period=2)
    train(rank, model, optimizer, 0, 2)
    return optimizer.bytes_sent


def test_sums_of_bfloat16_are_sent_and_counted_as_float32():
    size = len(weights(network()))
    assert sum(run_on_ranks(2, in_bfloat16)) == 2 * 4 * size


def several_optimizers(rank):
    """Muon for matrices and AdamW for the rest, against a hand-written DiLoCo."""
    ends = []
    for wrapped in (False, True):
        model = network()
        matrices = [p for p in model.parameters() if p.dim() == 2]
        others = [p for p in model.parameters() if p.dim() < 2]
        muon, adam = torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=0.01)
        schedulers = [torch.optim.lr_scheduler.ExponentialLR(o, 0.5) for o in (muon, adam)]
        both = [muon, adam]
        if wrapped:
            both = [decentral.wrap(model, both, "local_sgd", period=4)]
        for step in range(3):
            model.zero_grad()
            x = torch.full((3, 4), float(10 * rank + step + 1), dtype=torch.float64)
            model(x.cumsum(0)).square().mean().backward()
            for each in [*both, *schedulers]:
                each.step()
        ends.append(weights(model))
    return ends


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
def test_several_optimizers_share_a_model():
    for bare, wrapped in run_on_ranks(2, several_optimizers):
        assert torch.equal(bare, wrapped)  # no global average yet


def after_a_bare_run(rank):
    """The moments of a run without wrap are used, whether loaded before wrap or after."""
    model = network()
    optimizer = adamw(model)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 4, dtype=torch.float64)).square().mean().backward()
        optimizer.step()
    state = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
    expected = train(rank, model, optimizer, 0, 2)
    ends = []
    for before in (True, False):
        model = network()
        optimizer = adamw(model)
        if not before:
            optimizer = decentral.wrap(model, optimizer, "diloco", period=9)
        model.load_state_dict(state[0])
        optimizer.load_state_dict(copy.deepcopy(state[1]))
        if before:
            optimizer = decentral.wrap(model, optimizer, "diloco", period=9)
        ends.append(train(rank, model, optimizer, 0, 2))
    return expected, ends


def test_a_run_without_wrap_goes_on_with_it():
    for expected, ends in run_on_ranks(2, after_a_bare_run):
        for end in ends:
            torch.testing.assert_close(end, expected, rtol=1e-12, atol=1e-12)


def loading_weights(rank):
    """DiLoCo after other weights were loaded: before its first step, and later."""
    other = copy.deepcopy(network())
    with torch.no_grad():
        for parameter in other.parameters():
            parameter += 1
    model, expected = copy.deepcopy(other), []
    optimizer = decentral.wrap(model, adamw(model), "diloco", period=2)
    expected.append(train(rank, model, optimizer, 0, 4))

    model = network()
    optimizer = decentral.wrap(model, adamw(model), "diloco", period=2)
    model.load_state_dict(other.state_dict())
    ends = [train(rank, model, optimizer, 0, 4)]

    own = copy.deepcopy(model.state_dict())
    for state in (other.state_dict(), own):  # another model for a while, such as an average
        model.load_state_dict(state)
    train(rank, model, optimizer, 4, 5)
    model.load_state_dict(other.state_dict())
    train(rank, model, optimizer, 5, 6)
    outer = optimizer.state[model[0].weight]["decentral_outer_model"]
    return expected, ends, outer - network()[0].weight.detach()


def test_loaded_weights_are_the_start_of_the_method():
    for expected, ends, outer in run_on_ranks(2, loading_weights):
        torch.testing.assert_close(ends, expected, rtol=1e-12, atol=1e-12)
        # Step 6 of period 2 has averaged since, from the loaded weights.
        assert float(outer.mean()) == pytest.approx(1.0, abs=0.2)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.bool])
def test_fingerprints_depend_on_bits_and_their_order(dtype):
    x = torch.randn(1000, generator=torch.Generator().manual_seed(0)).gt(0.3) * 1.1
    x = (x * torch.arange(1000)).to(dtype)
    assert torch.equal(fingerprint(x), fingerprint(x.clone()))
    assert not torch.equal(fingerprint(x), fingerprint(x.flip(0)))
    other = x.clone()
    other[7] = 3.5 if other[7] == 0 else 0
    assert not torch.equal(fingerprint(x), fingerprint(other))


def copying(rank):
    model = network()
    optimizer = decentral.wrap(model, adamw(model), "diloco", period=2)
    train(rank, model, optimizer, 0, 3)
    for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        assert torch.equal(weights(twin), weights(model))
        twin.load_state_dict(network().state_dict())
    train(rank, model, optimizer, 3, 4)


def test_a_wrapped_model_can_be_copied_and_pickled():
    run_on_ranks(2, copying)
