"""Stacked gradients of all workers equal the gradients of each worker alone."""

import contextlib
import logging
import math
import platform
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.func import vmap

import decentral
from decentral.core.layout import Layout
from decentral.engines.simulator.fast.stacked_layers import StackedLayers
from decentral.engines.simulator.pass_sizes import CHUNK_WORKERS_WITH_CONVOLUTIONS, workers_at_once
from decentral.training.model.flat_model import FlatModel
from tests.helpers.small_models import BATCH, MODELS, assert_close, gradient_of, task_of


def dropping():
    return nn.Sequential(nn.Linear(6, 30), nn.Dropout(), nn.Dropout(), nn.Linear(30, 3))


NORMED = ("normed", "normed cnn", "cumulative norm")


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 18])
@pytest.mark.parametrize("name", MODELS)
def test_stacked_gradients_are_those_of_each_worker(name, workers):
    """Compares losses, gradients, running statistics and counters.

    The workers' parameters differ.
    """
    stacked, model = gradient_of(name, list(range(workers)))
    assert model.takes_vmap == MODELS[name][2]
    generator = torch.Generator().manual_seed(2)
    stacked.parameters += 0.1 * torch.randn(
        stacked.parameters.shape, generator=generator, dtype=torch.float64
    )
    start = stacked.parameters.clone()
    losses, gradients, steps = [], [], (0, 1, 5)
    for step in steps:
        losses.append(stacked(step))
        gradients.append(stacked.value.clone())
    assert torch.equal(stacked.parameters, start)

    for worker in range(workers):
        alone, _ = gradient_of(name, worker)
        alone.parameters.copy_(start[worker])
        for step, loss, gradient in zip(steps, losses, gradients, strict=True):
            assert_close(alone(step), loss[worker])
            assert_close(alone.value, gradient[worker])
        assert_close(alone.buffers, stacked.buffers[worker])
        assert alone.counters.keys() == stacked.counters.keys()
        for counter, value in alone.counters.items():
            assert torch.equal(value, stacked.counters[counter][worker])


def test_a_linear_layer_may_share_its_weight_and_not_its_bias():
    """The weight is frozen, and all workers share the input."""
    x, weight, bias = torch.randn(6, 5), torch.randn(3, 5), torch.randn(4, 3)
    with StackedLayers():
        output = vmap(nn.functional.linear, in_dims=(None, None, 0))(x, weight, bias)
    torch.testing.assert_close(output, x @ weight.T + bias.unsqueeze(1))


@pytest.mark.parametrize(("inputs", "outputs", "groups"), [(3, 6, 1), (6, 16, 2), (8, 8, 1)])
def test_a_stacked_convolution_is_torchs(inputs, outputs, groups):
    images = torch.randn(2, inputs, 7, 9)

    def forward(weight):
        return nn.functional.conv2d(images, weight, padding=1, groups=groups).view(2, -1)

    expected, own = ends(forward, torch.randn(3, outputs, inputs // groups, 3, 2).requires_grad_())
    torch.testing.assert_close(own, expected, rtol=1e-4, atol=0.05)  # gradients are about 10,000


POOLS = {
    "windows apart": {"kernel_size": 2},
    "overlapping": {"kernel_size": 3, "stride": 2, "padding": 1},
    "dilated": {"kernel_size": 2, "stride": 1, "dilation": 2},
    "with a rest": {"kernel_size": (2, 3), "ceil_mode": True},
}


def ends(forward, x, least_target=-math.inf):
    """The output of a stacked model and its gradient with respect to x: by torch, and by
    StackedLayers.
    """
    found = []
    for context in (contextlib.nullcontext(), StackedLayers(least_target)):
        with context:
            output = vmap(forward)(x)
        weights = torch.arange(output.numel(), dtype=output.dtype).reshape(output.shape)
        found.append((output.detach(), *torch.autograd.grad((output * weights).nansum(), x)))
    return found


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"weight": torch.arange(1.0, 6.0).double(), "ignore_index": 2},
        {"ignore_index": 0},
        {"reduction": "none"},
        {"label_smoothing": 0.1},
    ],
)
@pytest.mark.parametrize("as_shares", [False, True])
@pytest.mark.parametrize("least_target", [-math.inf, 0])
def test_a_stacked_cross_entropy_is_torchs(options, as_shares, least_target):
    scores = torch.randn(3, 7, 5, dtype=torch.float64, requires_grad=True)
    target = torch.arange(7) % 5
    if as_shares:
        target, options = torch.rand(7, 5).double(), options | {"ignore_index": -100}
    expected, own = ends(
        lambda x: nn.functional.cross_entropy(x, target, **options), scores, least_target
    )
    torch.testing.assert_close(own, expected, rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize(
    "forward", [lambda x: x[1:] @ x[0], lambda x: x[0] @ x[1:].T, lambda x: torch.matmul(x, x.T)]
)
def test_a_stacked_product_is_torchs(forward):
    expected, own = ends(forward, torch.randn(3, 7, 5, dtype=torch.float64, requires_grad=True))
    torch.testing.assert_close(own, expected, rtol=1e-12, atol=1e-12)


def images_with_ties():
    """Images with equal values and one NaN, [3, 2, 8, 7, 9]."""
    x = torch.randn(3, 2, 8, 7, 9, generator=torch.Generator().manual_seed(0)).round(decimals=0)
    x[0, 0, :, 2, 3] = math.nan
    return x.requires_grad_()


@pytest.mark.parametrize("relu", [None, nn.ReLU(), torch.relu, torch.Tensor.relu])
@pytest.mark.parametrize("pool", POOLS)
def test_stacked_max_pooling_is_torchs_to_the_bit(pool, relu):
    """Of equal values, such as the zeros of a ReLU, the same one gets the gradient."""
    layer = nn.MaxPool2d(**POOLS[pool])
    (output, gradient), (own, own_gradient) = ends(
        layer if relu is None else lambda x: layer(relu(x)), images_with_ties()
    )
    np.testing.assert_array_equal(own, output)
    np.testing.assert_array_equal(own_gradient, gradient)
    assert output.isnan().any()


def read_again(x):
    rectified = torch.relu(x)
    pooled = nn.functional.max_pool2d(rectified, 2)
    return pooled + rectified[..., :3, :4]


def pooled_before(x):
    torch.relu(x)
    return nn.functional.max_pool2d(x, 2)


def in_place(x):
    x = x * 1
    return nn.functional.max_pool2d(nn.functional.relu(x, inplace=True), 2) + x.mean()


@pytest.mark.parametrize("forward", [read_again, pooled_before, in_place])
def test_a_relu_comes_after_max_pooling_only_where_nothing_shows_it(forward):
    (output, gradient), (own, own_gradient) = ends(forward, images_with_ties())
    np.testing.assert_array_equal(own, output)
    np.testing.assert_array_equal(own_gradient, gradient)


def test_max_pooling_of_a_relus_output_that_was_written_into():
    """torch allows that if no gradient is needed."""

    def forward(x):
        x = torch.relu(x)
        x.neg_()
        return nn.functional.max_pool2d(x, 2)

    x = images_with_ties().detach()
    with StackedLayers():
        own = vmap(forward)(x)
    np.testing.assert_array_equal(own, vmap(forward)(x))


@pytest.mark.parametrize("options", [{}, {"accumulate": 3, "clip_norm": 0.05}])
@pytest.mark.parametrize("name", ["tied and frozen", "normed cnn", "branching"])
def test_gradients_of_some_workers_each_at_its_own_step(name, options):
    workers = 19
    stacked, _ = gradient_of(name, list(range(workers)), **options)
    generator = torch.Generator().manual_seed(2)
    stacked.parameters += 0.1 * torch.randn(
        stacked.parameters.shape, generator=generator, dtype=torch.float64
    )
    stacked.value.fill_(7.0)
    buffers = stacked.buffers.clone()
    rows = [4, 1, *range(8, workers)]
    steps = [2, 0, *[row % 3 for row in rows[2:]]]
    losses = stacked.for_workers(rows, steps)
    for row, step, loss in zip(rows, steps, losses, strict=True):
        alone, _ = gradient_of(name, row, **options)
        alone.parameters.copy_(stacked.parameters[row])
        assert_close(alone(step), loss)
        assert_close(alone.value, stacked.value[row])
        assert_close(alone.buffers, stacked.buffers[row])
    others = [row for row in range(workers) if row not in rows]
    assert torch.equal(stacked.value[others], torch.full_like(stacked.value[others], 7.0))
    assert torch.equal(stacked.buffers[others], buffers[others])


@pytest.mark.parametrize("name", NORMED)
def test_training_moves_running_statistics_and_counts_batches(name):
    stacked, model = gradient_of(name, [0, 1, 2])
    before = stacked.buffers.clone()
    stacked(0)
    stacked(1)
    assert (stacked.buffers - before).abs().amin() > 0
    assert (stacked.buffers[0] - stacked.buffers[1]).abs().amax() > 1e-3  # each its own data
    assert [c.tolist() for c in stacked.counters.values()] == [[2, 2, 2]]
    assert model.b.equal(before[0])  # a probe of vmap, say, has left the initial ones alone


@pytest.mark.slow
@pytest.mark.parametrize("name", ["branching", "cumulative norm"])
def test_a_model_that_vmap_cannot_take_is_reported_once(name, caplog, monkeypatch):
    monkeypatch.setattr(
        "decentral.tasks.build.TASKS", {"mine": lambda workers, seed: task_of(name)}
    )
    config = {
        "workers": 3,
        "steps": 6,
        "task": {"name": "mine", "batch_size": BATCH},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "gossip_sgd"},
        "topology": {"name": "ring"},
        "record": {"every": 2, "evaluate_every": 2},
    }
    with caplog.at_level(logging.DEBUG, logger="decentral"):
        decentral.run(config)
    warnings = [r for r in caplog.records if r.levelno >= logging.WARNING]
    assert len(warnings) == 1
    assert "workers run one by one" in warnings[0].getMessage()


# --- workers at once ---


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mlp", "cnn", "tied and frozen", "normed cnn"])
@pytest.mark.parametrize("chunk", [1, 2])
def test_gradients_do_not_depend_on_how_workers_are_grouped(name, chunk):
    """They differ by rounding. So the grouping must not depend on the machine: see PASS_BYTES."""
    together, _ = gradient_of(name, list(range(5)), accumulate=2)
    apart, _ = gradient_of(name, list(range(5)), accumulate=2)
    assert together.passes.size == 5
    apart.passes.size = chunk
    for step in (0, 3):
        assert_close(apart(step), together(step))
        assert_close(apart.value, together.value)
        assert_close(apart.buffers, together.buffers)


def test_the_number_of_workers_in_a_pass_by_hand():
    _, model = gradient_of("mlp", [0, 1])
    _, convolving = gradient_of("cnn", [0, 1])
    cap = CHUNK_WORKERS_WITH_CONVOLUTIONS["cpu"]
    model.tensor_bytes = 1
    for each, n, expected in [(2**24, 8, 8), (2**24, 9, 5), (2**24 + 1, 8, 4), (2**30, 3, 1)]:
        model.pass_bytes = each
        assert workers_at_once(model, n) == expected  # 2^27 bytes are those of eight
    model.pass_bytes = 1
    for each, n, expected in [(5 * 2**19, 8, 8), (5 * 2**19, 9, 5), (5 * 2**19 + 1, 8, 4)]:
        model.tensor_bytes = each
        assert workers_at_once(model, n) == expected  # and 5 2^22 of the largest tensor
    assert workers_at_once(convolving, cap + 1) == cap // 2 + 1
    for each, expected in (2**25, 4), (2**25 + 1, 1):
        convolving.pass_bytes = each
        assert workers_at_once(convolving, 8) == expected


def test_how_many_workers_share_a_pass_depends_on_shapes_only():
    """It does not depend on samples or on the number of workers, so the seed determines the run."""
    _, model = gradient_of("mlp", [0, 1])
    for other in (list(range(7)), [4, 2, 9]):
        assert gradient_of("mlp", other)[1].pass_bytes == model.pass_bytes


def test_dropout_depends_on_how_workers_are_grouped(monkeypatch):
    """So the grouping must not depend on timings, or the same seed would give different runs."""
    monkeypatch.setitem(MODELS, "dropping", (dropping, (6,), True))
    first, again, apart = (gradient_of("dropping", list(range(5)))[0] for _ in range(3))
    apart.passes.size = 2
    losses = first(0)
    assert torch.equal(again(0), losses)
    assert not torch.allclose(apart(0), losses)


def test_the_flat_buffer_holds_shared_parameters_once_and_frozen_ones_not():
    task = task_of("tied and frozen")
    model = FlatModel(task.model, torch.float64)
    names = ["unused", "first.weight", "first.bias", "second.bias", "last.weight", "last.bias"]
    assert list(model.parameters.shapes) == names
    assert len(model.x) == 2 + 36 + 6 + 6 + 18 + 3

    state = model.state_dict(torch.arange(len(model.x), dtype=torch.float64), model.b, {})
    assert torch.equal(state["first.weight"], state["second.weight"])
    assert torch.equal(state["frozen.weight"], task.model.state_dict()["frozen.weight"])
    assert state["first.weight"].flatten().tolist() == list(range(2, 38))


def test_views_write_through_to_the_flat_buffer():
    layout = Layout({"a": torch.zeros(2, 3), "scalar": torch.tensor(0.0), "b": torch.zeros(1)})
    assert layout.size == 8
    for flat in (torch.zeros(8), torch.zeros(4, 8)):
        views = layout.views(flat)
        lead = flat.shape[:-1]
        assert {n: tuple(v.shape) for n, v in views.items()} == {
            "a": (*lead, 2, 3), "scalar": tuple(lead), "b": (*lead, 1)
        }  # fmt: skip
        for number, view in enumerate(views.values(), start=1):
            assert view.untyped_storage().data_ptr() == flat.untyped_storage().data_ptr()
            view.fill_(number)
        expected = torch.tensor([1.0] * 6 + [2.0, 3.0])
        assert torch.equal(flat, expected.expand_as(flat))


def test_flatten_copies_values_in_order_and_dtype():
    tensors = {"a": torch.tensor([[1.0, 2.0]]), "scalar": torch.tensor(3.0)}
    flat = Layout(tensors).flatten(tensors, torch.float64)
    assert flat.dtype == torch.float64
    assert flat.tolist() == [1.0, 2.0, 3.0]
    tensors["a"].fill_(9.0)
    assert flat.tolist() == [1.0, 2.0, 3.0]


class Lookup(nn.Module):
    """A row of a table for each sample."""

    def __init__(self, sparse):
        super().__init__()
        self.table = nn.Embedding(2, 3, sparse=sparse)

    def forward(self, x):
        return self.table((x[:, 0] > 0).long())


def test_sparse_gradients_are_those_of_a_dense_table(monkeypatch):
    values = []
    for sparse in (True, False):
        monkeypatch.setitem(MODELS, "lookup", (lambda sparse=sparse: Lookup(sparse), (6,), False))
        gradient, _ = gradient_of("lookup", 0, accumulate=2)
        gradient(0)
        values.append(gradient.value)
    assert values[0].any()
    assert_close(values[0], values[1])


def test_a_module_uses_the_memory_of_the_flat_parameters():
    alone, model = gradient_of("normed", 0)
    places = [p.data_ptr() for p in model.module.parameters()]
    alone.parameters.fill_(0.25)
    alone(0)
    assert all((p == 0.25).all() for p in model.module.parameters())
    assert [p.data_ptr() for p in model.module.parameters()] == places
    storages = {p.untyped_storage().data_ptr() for p in model.module.parameters()}
    assert storages == {alone.parameters.data_ptr()}
    gradients = [p.grad for p in model.module.parameters()]
    assert torch.equal(torch.cat([g.flatten() for g in gradients if g is not None]), alone.value)
    assert model.module.get_buffer("1.running_mean").abs().max() > 0
    assert alone.buffers[:5].equal(model.module.get_buffer("1.running_mean"))


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, [0, 1, 2]])
@pytest.mark.parametrize("name", [*MODELS, "dropping"])
def test_losses_alone_are_those_of_the_gradient(name, workers, monkeypatch):
    """They use the same micro-batches and the same dropout, also when called again."""
    monkeypatch.setitem(MODELS, "dropping", (dropping, (6,), True))
    gradient, _ = gradient_of(name, workers, accumulate=2)
    expected, value = gradient(3).clone(), gradient.value.clone()
    start = gradient.parameters.clone()
    for _ in range(2):
        assert_close(gradient.losses(3), expected)
    assert torch.equal(gradient.value, value)
    assert torch.equal(gradient.parameters, start)
    assert not torch.allclose(gradient.losses(4), expected)
    gradient.parameters *= 1.3
    assert not torch.allclose(gradient.losses(3), expected)


def test_losses_update_running_statistics_as_gradients_do():
    by_losses, _ = gradient_of("normed", [0, 1])
    by_gradient, _ = gradient_of("normed", [0, 1])
    by_losses.losses(0)
    by_gradient(0)
    assert_close(by_losses.buffers, by_gradient.buffers)


# --- autocast ---


@pytest.mark.slow
@pytest.mark.parametrize("name", ["mlp", "cnn", "tied and frozen", "normed", "normed cnn"])
def test_autocast_lowers_products_and_nothing_else(name):
    workers = [0, 1, 2]
    stacked, model = gradient_of(name, workers, torch.float32, autocast="bfloat16")
    seen = set()
    for module in model.module.modules():
        if isinstance(module, nn.Linear | nn.Conv2d):
            module.register_forward_hook(lambda _, inputs, output: seen.add(output.dtype))
    exact, _ = gradient_of(name, workers, torch.float32)
    losses, exact_losses = stacked(0), exact(0)
    assert seen == {torch.bfloat16}
    for tensor in (losses, stacked.value, stacked.parameters, stacked.buffers):
        assert tensor.dtype == torch.float32
    # A product is rounded to eight bits, 2^-9 of itself; a few layers of them, and back.
    scale = exact.value.abs().max().item()
    assert 1e-5 * scale < (stacked.value - exact.value).abs().max() < 0.03 * scale
    torch.testing.assert_close(losses, exact_losses, rtol=0.01, atol=0)
    if name in NORMED:
        torch.testing.assert_close(stacked.buffers, exact.buffers, rtol=0.03, atol=0.01)

    for worker in workers:  # the very roundings of a worker on its own
        alone, _ = gradient_of(name, worker, torch.float32, autocast="bfloat16")
        torch.testing.assert_close(alone(0), losses[worker], rtol=1e-6, atol=0)
        torch.testing.assert_close(alone.value, stacked.value[worker], rtol=1e-5, atol=1e-7)


def test_autocast_holds_for_losses_alone():
    lowered, model = gradient_of("mlp", 0, torch.float32, autocast="bfloat16")
    seen = []
    model.module.register_forward_hook(lambda _, inputs, output: seen.append(output.dtype))
    assert torch.equal(lowered.losses(0), lowered(0))
    assert seen == [torch.bfloat16] * 2


@pytest.mark.slow
def test_a_run_under_autocast_stays_near_the_exact_one(quick, caplog):
    quick["dtype"] = "float32"
    exact = decentral.run(quick).metrics
    with caplog.at_level(logging.WARNING, logger="decentral"):
        lowered = decentral.run(quick | {"gradient": {"autocast": "bfloat16"}}).metrics
    assert (lowered.loss != exact.loss).all()
    assert ((lowered.loss - exact.loss).abs() < 0.02 * exact.loss + 1e-3).all()
    assert [r.getMessage() for r in caplog.records] == [
        "autocast rounds differently under vmap, so workers run one by one"
    ]


@pytest.mark.slow
def test_a_run_in_bfloat16_stays_near_the_exact_one_and_counts_right_answers_exactly(quick):
    exact = decentral.run(quick | {"dtype": "float32"}).metrics
    rounded = decentral.run(quick | {"dtype": "bfloat16"})
    loss = rounded.metrics.loss
    assert (loss != exact.loss).all()
    assert ((loss - exact.loss).abs() < 0.1 * exact.loss + 1e-3).all()  # eight bits, step by step
    assert all(p.dtype == torch.bfloat16 for p in rounded.model.parameters())
    right = rounded.metrics.eval_accuracy.iloc[-1] * 360  # samples of the test set
    assert right == pytest.approx(round(right), abs=1e-3)


# --- memory ---

FAULTS = """
import resource, torch
from decentral.training.freed_memory import keep_freed_memory

def step():
    return sum(tensor.shape[0] for tensor in [torch.ones(2**20) for _ in range(10)])  # of 4 MiB

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(3):
        step()
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

step()
without = faults()
keep_freed_memory()
print(without, min(faults() for _ in range(8)))  # at first, and at times later, the heap grows
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="another allocator")
@pytest.mark.nightly
def test_a_step_reuses_the_memory_of_the_last_one():
    """Counts the page faults of three steps with 40 MiB each, in pages of 4 KiB."""
    done = subprocess.run(
        [sys.executable, "-c", FAULTS], capture_output=True, text=True, check=True, timeout=120
    )
    without, kept = map(int, done.stdout.split())
    assert without > 3000  # at times glibc keeps some by itself
    assert kept < 300
