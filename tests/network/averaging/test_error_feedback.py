"""With 2 bits, what a global mean loses goes into the next one."""

from itertools import product

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import decentral
from decentral.core.averaging.codec_state import CodecState
from decentral.core.stacked import StackedComm
from decentral.network.averaging.encoded import average_in_stages
from decentral.network.averaging.error_feedback import check_gradient
from decentral.network.codecs.chunks import split_into_chunks
from decentral.network.codecs.quantization import Quantizer
from tests.helpers.processes import run_on_ranks

SHAPES = (7, 96), (5,), (3, 200)
SIZE = 7 * 96 + 5 + 600


def normal(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def mean_of(gradients, errors, shapes=SHAPES):
    flat, comm = gradients.clone(), StackedComm(len(gradients), None, gradients.dtype)
    chunks = split_into_chunks(shapes, 2)
    for _ in average_in_stages(flat, chunks, comm, errors):
        pass
    assert (flat == flat[0]).all()
    return flat[0]


def test_both_stages_follow_the_equations():
    quantizer, errors = Quantizer(2, 96, 32), CodecState()

    def stage(u, error):
        v = u + 0.6 * error.float()
        sent = quantizer.decode(quantizer.encode(v))
        return sent, (v - sent).bfloat16()

    own, of_mean = torch.zeros(3, 7, 96), torch.zeros(7, 96)
    for step in range(4):
        gradients = normal(3, 7, 96, seed=step)
        sent, own = stage(gradients, own)
        result, of_mean = stage((sent[0] + sent[1] + sent[2]) * (1 / 3), of_mean)
        assert mean_of(gradients.flatten(1), errors, SHAPES[:1]).equal(result.flatten())


def test_a_steady_gradient_keeps_its_length():
    errors, steady = CodecState(), normal(SIZE)
    mean = sum(mean_of(steady + each, errors) for each in normal(50, 4, SIZE, seed=1)) / 50
    assert mean @ steady / steady.square().sum() == pytest.approx(1, abs=0.025)


@pytest.mark.slow
@pytest.mark.parametrize("bits", [1, 2])
@pytest.mark.parametrize("workers", [2, 3, 8])
def test_workers_that_reach_their_optimum_in_each_period_stay_near_it(workers, bits):
    targets = 1 + 0.01 * normal(workers, 8, 64)
    task = decentral.Task(Distance(), lambda output, _: output.mean(), (targets, targets))
    config = {"workers": workers, "steps": 100, "optimizer": {"name": "sgd", "lr": 1.0}}
    config["algorithm"] = {"name": "local_sgd", "period": 1, "bits": bits}
    config["task"] = {"name": task, "batch_size": 1}
    assert (decentral.run(config).model.weight - 1).abs().max() < 0.1


@pytest.mark.parametrize("workers", [2, 5])
def test_the_errors_of_successive_means_cancel(workers):
    gradients = normal(100, workers, SIZE)
    exact = gradients.mean(1).sum(0)
    errors = CodecState()
    lost = sum(mean_of(each, errors) for each in gradients) - exact
    lost_without = sum(mean_of(each, None) for each in gradients) - exact
    assert lost.norm() < 0.5 * lost_without.norm()  # 1 - beta, and a margin


def test_rows_that_no_worker_uses_any_more_have_no_gradient():
    errors, gradients = CodecState(), normal(3, SIZE)
    mean_of(gradients, errors)
    gradients[:, :96] = 0
    mean = mean_of(gradients, errors)
    assert not mean[:96].any()
    assert mean[96:192].any()
    gradients[:, :96] = 1e-9
    assert mean_of(gradients, errors)[:96].norm() > 0.1, "the error has waited for this"


@pytest.mark.parametrize(("growth", "is_dropped"), [(3, False), (30, True)])
def test_the_error_of_a_spike_is_dropped(growth, is_dropped):
    errors, gradients = CodecState(), normal(3, SIZE)
    for scale in 1, 1, growth:
        check_gradient(errors, mean_of(scale * gradients, errors))
    assert mean_of(gradients, errors).equal(mean_of(gradients, CodecState())) == is_dropped


def test_a_row_whose_gradient_is_rarely_large_keeps_its_errors():
    gradients = normal(100, 3, SIZE)
    gradients[1::2] *= 1e-3
    errors = CodecState()
    total, exact = sum(mean_of(each, errors) for each in gradients), gradients.mean(1).sum(0)
    assert total.dist(exact) < 0.3 * exact.norm()


def test_a_gradient_that_is_not_finite_leaves_no_trace():
    errors, gradients = CodecState(), normal(3, SIZE)
    comm = StackedComm(3, None, torch.float32)
    chunks = split_into_chunks(SHAPES, 2)
    for _ in average_in_stages(gradients * torch.inf, chunks, comm, errors):
        pass
    assert mean_of(gradients, errors).equal(mean_of(gradients, CodecState()))


class Linear(nn.Module):
    """Its gradient is the input, whatever its weights are."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(8, 64))

    def forward(self, x):
        return (self.weight * x).sum((-1, -2))


class Distance(Linear):
    """A step with the rate 1 ends at the input."""

    def forward(self, x):
        return (self.weight - x).square().sum((-1, -2)) / 2


METHODS = {
    "gradients": {"name": "parallel_sgd"},
    "models": {"name": "local_sgd", "period": 1},
    "late models": {"name": "local_sgd", "period": 2, "overlap": True},
    "after a warm-up": {"name": "local_sgd", "period": 1, "ddp_recipe": True, "ddp_warmup": 50},
}
INPUTS = normal(300, 8, 64)


def relative_error(weight):
    """Without feedback, it is 0.53 for two stages with 2 bits. 1 - beta of that should remain."""
    exact = -INPUTS.sum(0) / 3
    return float(weight.detach().dist(exact) / exact.norm())


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_a_run_ends_at_the_sum_of_its_gradients(method, tmp_path):
    config = {
        "workers": 3,
        "steps": 100,
        "optimizer": {"name": "sgd", "lr": 1.0},
        "algorithm": METHODS[method] | {"bits": 2},
        "network": {"compute_ms": 1},
        "checkpoint": {"every": 25},
    }
    task = decentral.Task(Linear(), lambda output, _: output.mean(), (INPUTS, torch.zeros(300)))
    config["task"] = {"name": task, "batch_size": 1}
    weight = decentral.run(config).model.weight
    assert relative_error(weight) < 0.27
    decentral.run(config, steps=75, out=tmp_path)
    assert decentral.run(config, out=tmp_path, auto_resume=True).model.weight.equal(weight)


def trained_under_wrap(rank, method):
    def start():
        model = Linear()
        own = torch.optim.SGD(model.parameters(), lr=1.0)
        return model, decentral.wrap(model, own, METHODS[method] | {"bits": 2})

    weights = []
    for resumes in False, True:
        model, optimizer = start()
        for step, x in enumerate(INPUTS[rank::3]):
            if resumes and step == 75:
                states = model.state_dict(), optimizer.state_dict()
                model, optimizer = start()
                model.load_state_dict(states[0])
                optimizer.load_state_dict(states[1])
            optimizer.zero_grad()
            model(x).backward()
            optimizer.step()
        optimizer.average()
        weights.append(model.weight.detach())
    return weights


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gradients", "models"])
@pytest.mark.nightly_except("models")
def test_a_loop_ends_at_the_sum_of_its_gradients_also_after_a_resume(method):
    for weight, resumed in run_on_ranks(3, trained_under_wrap, method):
        assert relative_error(weight) < 0.27
        assert resumed.equal(weight)


def loaded_before_wrap(rank):
    weights, states = [], None
    for inputs in INPUTS[rank:12:3], INPUTS[12 + rank : 15 : 3]:
        model = Linear().half()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        if states:
            model.load_state_dict(states[0])
            optimizer.load_state_dict(states[1])
        optimizer = decentral.wrap(model, optimizer, "parallel_sgd", bits=2)
        for x in inputs:
            optimizer.zero_grad()
            model(x.half()).backward()
            optimizer.step()
        states = model.state_dict(), optimizer.state_dict()
        weights.append(model.weight.detach().float())
    return weights[-1]


@pytest.mark.slow
def test_a_float16_optimizer_may_load_its_errors_before_wrap():
    exact = -INPUTS[:15].sum(0) / 3
    assert run_on_ranks(3, loaded_before_wrap)[0].dist(exact) < 0.4 * exact.norm()


def in_a_loop(rank, interface):
    """Return a model, the module to call, and an optimizer that leaves no trace in `_version`."""
    model = Linear()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, fused=True)
    if interface == "wrap":
        return model, model, decentral.wrap(model, optimizer, "parallel_sgd", bits=2)
    ddp = DistributedDataParallel(model)
    decentral.compress_gradients(ddp, bits=2, machine=rank)
    return model, ddp, optimizer


def last_gradient(rank, interface, event):
    """Return the mean of a gradient after `event`, in units of its loss scale."""
    model, forward, optimizer = in_a_loop(rank, interface)
    for step, x in enumerate(INPUTS[rank:15:3]):
        optimizer.zero_grad(set_to_none=event != "zeroed")
        forward(x).backward()
        if step < 4 or event not in ("discarded", "zeroed"):
            optimizer.step()
    if event == "loaded":
        model.load_state_dict(Linear().state_dict())
    scale = 1e-3 if event == "lower scale" else 1.0
    optimizer.zero_grad(set_to_none=event != "zeroed")
    (scale * forward(INPUTS[100 + rank])).backward()
    return model.weight.grad.flatten() / scale


def after_each_event(rank):
    events = ["none", "discarded", "zeroed", "lower scale"]
    cases = [*product(["wrap", "hook"], events), ("wrap", "loaded")]
    return {case: last_gradient(rank, *case) for case in cases}


@pytest.mark.slow
def test_an_error_does_not_outlive_its_meaning():
    gradients = INPUTS[100:103].flatten(1)
    for (interface, event), mean in run_on_ranks(3, after_each_event)[0].items():
        scale = 1e-3 if event == "lower scale" else 1.0
        afresh = mean_of(scale * gradients, CodecState(), shapes=((8, 64),)) / scale
        assert mean.allclose(afresh) == (event != "none"), (interface, event)


def accumulated(rank, interface):
    model, forward, optimizer = in_a_loop(rank, interface)
    for batches in INPUTS[rank::3].split(4):
        optimizer.zero_grad()
        for x in batches:
            forward(x).backward()
        optimizer.step()
    return model.weight.detach()


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["wrap", "hook"])
@pytest.mark.nightly_except("hook")
def test_the_errors_of_accumulated_passes_cancel_too(interface):
    assert relative_error(run_on_ranks(3, accumulated, interface)[0]) < 0.27
