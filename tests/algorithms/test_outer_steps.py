"""Outer steps on fragments of the model, with a delay and quantization."""

import os

import numpy as np
import pytest
import torch

import decentral
from decentral import UserError
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.algorithms.fragments import cut_evenly, cut_shard
from decentral.algorithms.outer import IsoLoCo, TorchOptimizer, with_equal_singular_values
from decentral.core.segment import Averaging, Segment
from tests.helpers.harness import D, N, Quadratic, replica_of, ring, run
from tests.helpers.processes import run_on_ranks


def streaming(**options):
    defaults = {"period": 4, "fragments": 1, "delay": 0, "keep": 0.0}
    defaults["outer"] = {"name": "diloco", "momentum": 0.9}
    return PRESETS["streaming_diloco"](**defaults | options)


@pytest.mark.parametrize("split", [torch.tensor_split, torch.chunk])
@pytest.mark.parametrize("count", [1, 4, 7, 100])
def test_a_shards_fragment_is_its_part_of_the_models_fragment(split, count):
    places = torch.arange(62).split([35, 1, 6, 20])
    tensors = [each.view(rows, -1) for each, rows in zip(places, [7, 1, 2, 4], strict=True)]
    shards = [[*split(tensor, 3), tensor[:0], tensor[:0]][:3] for tensor in tensors]
    sizes = torch.tensor([[shard.numel() for shard in each] for each in shards])
    for process in range(3):
        x = torch.cat([each[process].flatten() for each in shards])
        for own, whole in zip(cut_shard(sizes, process, count), cut_evenly(62, count), strict=True):
            assert x[own].equal(x[(whole.start <= x) & (x < whole.stop)])


def threads_used(rank):
    """Threads during outer steps in host memory, where torchrun has started 2 processes on 8 cores,
    and afterwards."""
    seen, step = [], TorchOptimizer.step

    def noting(*arguments):
        seen.append(torch.get_num_threads())
        step(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHELASTIC_RUN_ID", "none")
        patch.setenv("LOCAL_WORLD_SIZE", "2")
        patch.setattr(os, "process_cpu_count", lambda: 8)
        patch.setattr(TorchOptimizer, "step", noting)
        for method in ("diloco", "streaming_diloco"):
            model = torch.nn.Linear(2, 2)
            bare = torch.optim.SGD(model.parameters(), lr=0.1)
            options = {"fragments": 1, "delay": 0} if method == "streaming_diloco" else {}
            optimizer = decentral.wrap(model, bare, method, period=1, outer_device="cpu", **options)
            model(torch.ones(2)).sum().backward()
            optimizer.step()
    return seen, torch.get_num_threads()


@pytest.mark.nightly
def test_outer_steps_in_host_memory_take_the_cores_of_their_process():
    assert run_on_ranks(1, threads_used) == [([4, 4], 1)]


def test_one_part_without_delay_is_diloco():
    expected = run(PRESETS["diloco"](period=4, momentum=0.9), Quadratic(), 19)
    seen = run(streaming(), Quadratic(), 19)
    np.testing.assert_allclose(seen.x, expected.x, rtol=1e-12)
    assert seen.comm.bytes_sent == expected.comm.bytes_sent


def test_parts_are_merged_after_the_delay():
    """Two fragments, each every 4 steps, merged 1 step later: written out."""
    problem, lr, momentum, keep = Quadratic(), 0.7, 0.9, 0.25
    seen = run(streaming(fragments=2, delay=1, keep=keep), problem, 11)

    a, c = problem.a.numpy(), problem.c.numpy()
    x = np.zeros_like(a)
    half = x.shape[1] // 2
    fragments = slice(0, half), slice(half, None)
    outer, velocity = np.zeros(x.shape[1]), np.zeros(x.shape[1])
    on_its_way = {}
    for step in range(1, 12):
        x = x - 0.1 * a * (x - c)
        if step % 2 == 0:  # fragments 0, 1, 0, ... after steps 2, 4, 6, ...
            fragment = fragments[(step // 2 - 1) % 2]
            on_its_way[step + 1] = fragment, outer[fragment] - x[:, fragment].mean(0)
        if step in on_its_way:
            fragment, d = on_its_way[step]
            velocity[fragment] = momentum * velocity[fragment] + d
            outer[fragment] = outer[fragment] - lr * (d + momentum * velocity[fragment])
            x[:, fragment] = keep * x[:, fragment] + (1 - keep) * outer[fragment]
    np.testing.assert_allclose(seen.x, x, rtol=1e-12)


@pytest.mark.slow
def test_what_a_code_loses_is_sent_later():
    """Over many rounds, the outer model is on average where it would be without a codec."""

    def mean_outer_model(wire):
        plain = {"name": "sgd", "lr": 1.0}
        algorithm = streaming(outer=plain, wire=wire)
        replica, models = replica_of(algorithm, Quadratic()), []
        for start in range(0, 1600, 4):
            replica.run_steps(Segment(start, start + 4, Averaging.NOBODY, False, record=False))
            models.append(replica.state["outer_model"][0].clone())
        return torch.stack(models[100:]).mean(0)

    without = mean_outer_model(None)
    for wire in ({"name": "int8"}, {"name": "int4"}, {"name": "top_k", "fraction": 0.2}):
        torch.testing.assert_close(mean_outer_model(wire), without, atol=0.01, rtol=0)


@pytest.mark.parametrize("steps", [7, 8])  # before and after the first of two encoded exchanges
@pytest.mark.parametrize(
    "wire",
    [None, {"name": "bfloat16"}, {"name": "int4"}, {"name": "random_k", "fraction": 0.4}],
)
def test_a_message_in_flight_survives_a_checkpoint(wire, steps):
    options = {"fragments": 2, "delay": 3, "wire": wire}
    whole = run(streaming(**options), Quadratic(), 12)
    first = run(streaming(**options), Quadratic(), steps)
    assert first.in_flight
    second = replica_of(streaming(**options), Quadratic())
    second.load_state_dict(first.state_dict())
    second.run_steps(Segment(steps, 12, Averaging.NOBODY, False, record=False))
    np.testing.assert_allclose(second.x, whole.x, rtol=1e-12)


def test_all_workers_have_the_same_outer_model():
    state = run(streaming(fragments=2, delay=3, wire={"name": "int4"}), Quadratic(), 30).state
    for name in ("outer_model", "outer_momentum_buffer"):
        assert torch.equal(state[name], state[name][:1].expand(N, -1))


OUTER = {
    "sgd": {"lr": 0.7, "momentum": 0.9, "dampening": 0.1},
    "adamw": {"lr": 0.01},
    "nadam": {"lr": 0.01},
    "radam": {"lr": 0.01},
    "adamax": {"lr": 0.01},
    "adagrad": {"lr": 0.1},
    "adadelta": {"lr": 1.0},
    "rmsprop": {"lr": 0.01, "momentum": 0.5},
    "rprop": {"lr": 0.01},
    "asgd": {"lr": 0.1},
    "lion": {"lr": 0.01},
}


@pytest.mark.parametrize("name", OUTER)
def test_an_outer_optimizer_of_torch_takes_its_own_steps(name):
    """It is made anew for each average, and must go on as one that is kept would."""
    from decentral.training.optim.optimizers import optimizer

    outer = TorchOptimizer(name, OUTER[name])
    averages = torch.randn(6, 8, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    kept = torch.zeros(8, dtype=torch.float64)
    stepper = optimizer(name, OUTER[name])([kept])
    state = outer.start(torch.zeros(3, 8, dtype=torch.float64))
    for average in averages:
        kept.grad = kept - average
        stepper.step()
        x = average.repeat(3, 1)
        outer.step(x, state, lr=0.1)
        torch.testing.assert_close(x, kept.expand(3, 8), rtol=1e-12, atol=1e-15)


def test_isoloco_steps_along_all_directions_of_a_matrix_alike():
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 2)).double()
    outer = IsoLoCo(lr=0.5, momentum=0.0).for_model(model)
    average = torch.randn(23, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x = average.clone()
    outer.step(x, outer.start(torch.zeros(23, dtype=torch.float64)), lr=0.1)

    u, s, v = np.linalg.svd(average[:12].reshape(3, 4), full_matrices=False)
    first = 0.5 * s.mean() * u @ v  # the last layer and the biases stay as they are
    np.testing.assert_allclose(x, np.concatenate([first.ravel(), 0.5 * average[12:]]), rtol=1e-10)


def test_a_matrix_of_low_rank_keeps_its_rank():
    """Where it is zero, rounding would decide on the directions, and differ between workers."""
    one = torch.outer(torch.tensor([1.0, 2.0, 2.0]), torch.tensor([3.0, 4.0]))
    torch.testing.assert_close(with_equal_singular_values(one), one / 2)  # S = 15, 0
    assert not with_equal_singular_values(torch.zeros(3, 2)).any()


def test_gasloc_written_out():
    problem, W, lr, momentum = Quadratic(), ring().matrices[0].toarray(), 0.8, 0.4
    algorithm = PRESETS["gasloc"](period=3, lr=lr, momentum=momentum)
    seen = run(algorithm, problem, 12, ring())

    a, c = problem.a.numpy(), problem.c.numpy()
    x = outer = last = np.zeros_like(a)
    for step in range(1, 13):
        x = x - 0.1 * a * (x - c)
        if step % 3 == 0:
            v = outer + lr * (x - outer)
            x = outer = W @ v + momentum * (v - last)
            last = v
    np.testing.assert_allclose(seen.x, x, rtol=1e-12)


def test_gasloc_with_a_delay_keeps_half_of_the_local_model():
    problem, W, lr, momentum = Quadratic(), ring().matrices[0].toarray(), 0.8, 0.4
    algorithm = PRESETS["gasloc"](period=3, lr=lr, momentum=momentum, delay=2)
    seen = run(algorithm, problem, 12, ring())

    a, c = problem.a.numpy(), problem.c.numpy()
    x = outer = v = last = np.zeros_like(a)
    for step in range(1, 13):
        x = x - 0.1 * a * (x - c)
        if step % 3 == 0:
            last, v = v, outer + lr * (x - outer)
        if step % 3 == 2 and step > 3:
            outer = W @ v + momentum * (v - last)
            x = (x + outer) / 2
    np.testing.assert_allclose(seen.x, x, rtol=1e-12)


def test_sparseloco_written_out():
    """What is not sent decays, and is added to the next pseudo-gradient."""
    problem, decay, lr = Quadratic(), 0.5, 0.8
    algorithm = PRESETS["sparseloco"](period=2, density=0.34, decay=decay, lr=lr)  # 1 of 3 numbers
    seen = run(algorithm, problem, 10)

    a, c = problem.a.numpy(), problem.c.numpy()
    x, outer, unsent = np.zeros((N, D)), np.zeros(D), np.zeros((N, D))
    for step in range(1, 11):
        x = x - 0.1 * a * (x - c)
        if step % 2 == 0:
            meant = decay * unsent + outer - x
            sent = np.where(np.abs(meant) == np.abs(meant).max(1, keepdims=True), meant, 0)
            unsent = meant - sent
            outer = outer - lr * sent.mean(0)
            x = np.tile(outer, (N, 1))
    np.testing.assert_allclose(seen.x, x, rtol=1e-6)  # scales are sent in float32


@pytest.mark.slow
@pytest.mark.parametrize("name", ["noloco", "gasloc"])
@pytest.mark.parametrize("wire", [None, {"name": "int8"}])
def test_between_neighbours_a_message_in_flight_survives_a_checkpoint(name, wire):
    """Partners change, so it must go to those of its own round."""
    algorithm = PRESETS[name](period=4, fragments=2, delay=3, wire=wire)
    topology = topologies.build(N + 1, "random_matchings")
    whole = run(algorithm, Quadratic(N + 1), 12, topology)
    first = run(algorithm, Quadratic(N + 1), 7, topology)
    assert first.in_flight
    second = replica_of(algorithm, Quadratic(N + 1), topology)
    second.load_state_dict(first.state_dict())
    second.run_steps(Segment(7, 12, algorithm.between, False, record=False))
    np.testing.assert_allclose(second.x, whole.x, rtol=1e-12)


def test_a_rounded_model_keeps_the_mean_of_all():
    """Each worker sends a rounded model, and the sum of all models stays what it was."""
    problem = Quadratic()
    problem.parameters.copy_(problem.c)
    problem.a.zero_()  # no gradients
    algorithm = PRESETS["noloco"](period=1, lr=1.0, momentum=0.0, wire={"name": "int8"})
    x = run(algorithm, problem, 5, ring()).x
    np.testing.assert_allclose(x.mean(0), problem.c.mean(0), rtol=1e-13)
    assert (x - x.mean(0)).norm() < 0.2 * (problem.c - problem.c.mean(0)).norm()


def test_an_outer_step_on_parts_refuses_an_optimizer_of_whole_matrices():
    with pytest.raises(
        UserError, match=r"algorithm\.outer: this outer optimizer needs whole matrices"
    ):
        streaming(outer={"name": "isoloco"})


def load_another_method(rank):
    """What is said when the state of DiLoCo is loaded into other methods."""
    said, saved = [], {}
    for method, options in (("diloco", {}), ("streaming_diloco", {"outer": ADAMW, "delay": 1})):
        model = torch.nn.Linear(3, 1)
        bare = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = decentral.wrap(model, bare, method, period=4, **options)
        if method == "diloco":
            model(torch.ones(2, 3)).square().mean().backward()
            optimizer.step()
            saved = optimizer.state_dict()
        try:
            optimizer.load_state_dict(saved)
            said.append("")
        except UserError as error:
            said.append(str(error))
    return said


ADAMW = {"name": "adamw", "lr": 0.01}


@pytest.mark.slow
def test_the_state_of_another_outer_optimizer_is_refused():
    ((same, other),) = run_on_ranks(1, load_another_method)
    assert same == ""
    assert "it has no outer_exp_avg, outer_exp_avg_sq, outer_step, sent; call wrap as in" in other
