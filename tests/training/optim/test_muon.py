"""Muon, and configs with one optimizer for matrices and another one for the other parameters."""

import copy
import io
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.core.segment import Averaging, Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.experiment import build
from decentral.engines.simulator.engine import Simulator
from decentral.errors import UserError
from decentral.tasks.models import mlp
from decentral.tasks.text import gpt
from decentral.training.model.flat_model import FlatModel
from decentral.training.optim.muon import Muon, orthogonalized
from decentral.training.optim.parameter_groups import hidden_matrices
from tests.helpers.runs import Diary

BOTH: dict[str, Any] = {
    "matrices": {"name": "muon", "lr": 0.02},
    "others": {"name": "adamw", "lr": 0.003, "weight_decay_exclude": "norms_and_biases"},
}
DEEP = {"name": "mlp", "hidden": [6, 6, 5]}  # three matrices, and the last layer


def array(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def built(quick, **overrides):
    return build(load(quick | {"optimizer": BOTH}, {"task.model": DEEP} | overrides))


def by_hand(x, gradients, lr, beta, decay, nesterov, adjust):
    """Muon's steps on one matrix, in NumPy."""
    (rows, columns), m = x.shape, np.zeros_like(x)
    scale = max(1, rows / columns) ** 0.5 if adjust == "original" else 0.2 * max(x.shape) ** 0.5
    for g in gradients:
        m = beta * m + (1 - beta) * g
        u = beta * m + (1 - beta) * g if nesterov else m
        u = u / np.linalg.norm(u)
        for _ in range(5):
            gram = u @ u.T
            u = 3.4445 * u - 4.7750 * gram @ u + 2.0315 * gram @ gram @ u
        x = (1 - lr * decay) * x - lr * scale * u
    return x


SHAPES = pytest.mark.parametrize("shape", [(4, 4), (3, 7), (7, 3)])
OPTIONS = pytest.mark.parametrize(
    ("nesterov", "adjust"), [(True, "original"), (False, "original"), (True, "match_rms_adamw")]
)


def stacked_steps(start, gradients, **options):
    """Muon's steps on the matrices `start`, [workers, matrices, rows, columns], all at once."""
    x = start.flatten(1).clone()
    stepper = Muon([{"params": [x], "shape": start.shape[2:]}], **options)
    for gradient in gradients:
        x.grad = gradient.flatten(1)
        stepper.step()
    return x.view_as(start)


@pytest.mark.slow
@SHAPES
@OPTIONS
def test_stacked_matrices_take_the_steps_of_each(shape, nesterov, adjust):
    start, gradients = array(3, 2, *shape), array(4, 3, 2, *shape, seed=1)
    options: dict[str, Any] = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.2}
    x = stacked_steps(start, gradients, **options, nesterov=nesterov, adjust_lr_fn=adjust)
    for i, j in np.ndindex(3, 2):
        path = gradients[:, i, j].numpy()
        expected = by_hand(start[i, j].numpy(), path, 0.1, 0.9, 0.2, nesterov, adjust)
        np.testing.assert_allclose(x[i, j], expected, rtol=1e-11, atol=1e-12)


@SHAPES
@OPTIONS
def test_steps_are_those_of_torch(monkeypatch, shape, nesterov, adjust):
    """torch orthogonalizes in bfloat16. Here it stays in float64, so that the steps are equal."""
    monkeypatch.setattr(torch, "bfloat16", torch.float64)
    start, gradients = array(1, 1, *shape), array(4, 1, 1, *shape, seed=1)
    options: dict[str, Any] = {"nesterov": nesterov, "adjust_lr_fn": adjust}
    ours = stacked_steps(start, gradients, **options)
    theirs = start[0, 0].clone()
    stepper = torch.optim.Muon([theirs], **options)  # this also compares the defaults
    for gradient in gradients:
        theirs.grad = gradient[0, 0]
        stepper.step()
    torch.testing.assert_close(ours[0, 0], theirs, rtol=1e-11, atol=1e-12)


def test_orthogonalized_matrices_keep_their_singular_vectors():
    matrices = array(3, 5, 8)
    u, _, v = torch.linalg.svd(matrices, full_matrices=False)
    inner = u.mT @ orthogonalized(matrices) @ v.mT
    values = inner.diagonal(dim1=-2, dim2=-1)
    torch.testing.assert_close(inner, values.diag_embed(), rtol=0, atol=1e-12)
    assert values.min() > 0.6
    assert values.max() < 1.3


def test_embeddings_and_the_last_layer_are_no_hidden_matrices():
    def names(model):
        hidden = hidden_matrices(model)
        return [name for name, p in model.named_parameters() if id(p) in hidden]

    assert names(mlp((4,), 3, hidden=[5, 6])) == ["1.weight", "3.weight"]
    layers = ("attention.qkv", "attention.out", "widen", "narrow")
    hidden = [f"blocks.0.{layer}.weight" for layer in layers]
    assert names(gpt((8,), 11, width=4, layers=1, heads=1)) == hidden
    tied = nn.Sequential(nn.Embedding(5, 4), nn.Linear(4, 4), nn.Linear(4, 5, bias=False))
    tied[2].weight = tied[0].weight
    assert names(tied) == ["1.weight"]


def test_each_parameter_has_its_optimizer(quick):
    """The parts of a run's optimizer, by a step with a gradient of ones."""
    experiment = built(quick, lr_schedule={"name": "exponential", "gamma": 0.5})
    model = experiment.task.model
    size = sum(p.numel() for p in model.parameters())
    x = torch.ones(4, size, dtype=torch.float64)
    stepper = experiment.make_optimizer([x])
    assert experiment.make_scheduler is not None
    scheduler = experiment.make_scheduler(stepper)
    x.grad = torch.ones_like(x)
    stepper.step()
    scheduler.step()
    assert [group["lr"] for group in stepper.param_groups] == [0.01] * 3 + [0.0015] * 2
    for name, after in FlatModel(model, torch.float64).parameters.views(x[1]).items():
        ones = np.ones(after.shape)
        if name in ("1.weight", "3.weight", "5.weight"):
            expected = by_hand(ones, [ones], 0.02, 0.95, 0.1, True, "original")
        else:
            expected = ones * (1 - 0.003 - 0.003 * 0.01 * (after.dim() > 1))
        np.testing.assert_allclose(after, expected, rtol=1e-8)  # AdamW has an epsilon


@pytest.mark.slow
def test_the_state_of_both_survives_a_checkpoint(quick):
    make = built(quick).make_optimizer
    size = sum(p.numel() for p in built(quick).task.model.parameters())
    gradients = array(4, 3, size, seed=1)

    def steps(x, stepper, gradients):
        for gradient in gradients:
            x.grad = gradient.clone()
            stepper.step()

    whole = array(3, size)
    steps(whole, make([whole]), gradients)
    x = array(3, size)
    stepper = make([x])
    steps(x, stepper, gradients[:2])
    file = io.BytesIO()
    torch.save([x, stepper.state_dict()], file)
    file.seek(0)
    x, state = torch.load(file, weights_only=True)
    stepper = make([x])
    stepper.load_state_dict(state)
    steps(x, stepper, gradients[2:])
    assert torch.equal(x, whole)


@pytest.mark.slow
def test_new_workers_start_from_the_mean_state_of_both(quick):
    config = load(quick | {"optimizer": BOTH}, {"task.model": DEEP})
    simulator = Simulator(build(config))
    simulator.train(Segment(0, 3, Averaging.NEIGHBOURS, False, record=False))

    def memory():
        assert isinstance(simulator.replica, SynchronousReplica)
        held = simulator.replica.optimizer.state.values()
        return [t.clone() for each in held for t in each.values() if t.dim()]

    before = memory()
    simulator.regroup([0, 1, 2, 3], new=[2])
    after = memory()
    assert len(before) > 4
    for was, now in zip(before, after, strict=True):
        torch.testing.assert_close(now[[0, 1, 3]], was[[0, 1, 3]], rtol=0, atol=0)
        torch.testing.assert_close(now[2], was[[0, 1, 3]].mean(0), rtol=1e-12, atol=1e-16)


@pytest.mark.slow
def test_element_wise_optimizers_may_stand_in_both_places(quick):
    """The same one in both is that one alone."""
    adam = {"name": "adam", "lr": 0.01}
    alone, both = (
        decentral.run(quick, **{"optimizer": chosen, "task.model": DEEP, "steps": 4}).metrics.loss
        for chosen in (adam, {"matrices": adam, "others": adam})
    )
    np.testing.assert_allclose(alone, both, rtol=1e-12)


class HeadFirst(nn.Module):
    """Defines its output layer before an embedding, as nanochat's model does."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.head, self.tokens = nn.Linear(4, 9), nn.Embedding(9, 4)

    def forward(self, ids):
        x = self.tokens(ids)
        for block in self.blocks:
            x = x + block(x).tanh()
        return self.head(x).tanh() + self.tokens(ids).sum(1, keepdim=True)


def said_and_moved(**matrices):
    """Return the messages of a run in which only `matrices` trains, and the names that moved."""
    model, ids, diary = HeadFirst(), torch.arange(18) % 9, Diary()
    before = copy.deepcopy(model.state_dict())
    task = decentral.Task(model, nn.functional.cross_entropy, (ids, ids))
    chosen = {"matrices": BOTH["matrices"] | matrices, "others": {"name": "sgd", "lr": 0}}
    config = {"workers": 1, "steps": 1, "optimizer": chosen, "algorithm": "parallel_sgd"}
    config |= {"task": {"name": task, "batch_size": 4}, "network": {"compute_ms": 1}}
    after = decentral.run(config, watcher=diary).model.state_dict()
    said = [line for line in diary.said if "optimizer." in line]
    return said, [name for name in after if not torch.equal(after[name], before[name])]


@pytest.mark.slow
def test_a_run_warns_of_an_output_layer_among_the_guessed_matrices():
    (warning, *_), moved = said_and_moved()
    assert warning.startswith("warning: optimizer.matrices trains head.weight, after which")
    assert "head.weight" in moved


@pytest.mark.slow
def test_the_user_names_the_matrices_and_the_run_prints_the_split():
    said, moved = said_and_moved(params="blocks")
    assert moved == ["blocks.0.weight", "blocks.1.weight"]
    assert said == [
        "optimizer.matrices (muon) trains 32 parameters: blocks.*.weight",
        "optimizer.others (sgd) trains 89 parameters: head.weight, tokens.weight, 3 tensors of"
        " other shapes",
    ]
    assert said_and_moved(params=["blocks.1.weight", "head"])[1] == [moved[1], "head.weight"]


@pytest.mark.slow
def test_a_right_guess_of_the_matrices_causes_no_warning(quick):
    assert not built(quick).task.warnings


MUON = BOTH["matrices"]
WRONG = {
    "muon alone": (
        {"optimizer": MUON},
        r"optimizer.name: muon is for matrices only; set optimizer=\{matrices: \{name: muon",
    ),
    "muon for others": (
        {"optimizer": {"matrices": MUON, "others": MUON}},
        "optimizer.others.name: muon is for matrices only",
    ),
    "matrices without others": ({"optimizer": {"matrices": MUON}}, "optimizer: must be one"),
    "two and a name": ({"optimizer": BOTH | MUON}, "optimizer: must be one"),
    "two and an option": ({"optimizer": BOTH | {"lr": 0.1}}, "optimizer: must be one"),
    "none": ({"optimizer": {}}, "optimizer: must be one"),
    "unknown option": ({"optimizer.matrices.beta": 0.9}, "optimizer.matrices.beta: muon takes no"),
    "momentum of one": ({"optimizer.matrices.momentum": 1.0}, "optimizer.matrices.momentum: "),
    "no learning rate": ({"optimizer.others.lr": None}, "optimizer.others.lr: is required"),
    "no hidden matrix": (
        {"task.model": {"name": "mlp", "hidden": []}},
        "optimizer.matrices: the model has no matrices besides",
    ),
    "a bias as a matrix": (
        {"optimizer.matrices.params": "*.bias"},
        "optimizer.matrices.params: '..bias' matches no trainable matrix",
    ),
    "scaling": ({"scale_lr": {"rule": "sqrt", "reference_batch": 8}}, "scale_lr: works with one"),
}


@pytest.mark.parametrize("case", WRONG)
def test_wrong_input_is_refused(case, quick):
    overrides, message = WRONG[case]
    with pytest.raises(UserError, match=f"(?s){message}"):
        built(quick, **overrides)
