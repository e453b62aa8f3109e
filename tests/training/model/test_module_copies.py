"""A copy of a module refers to nothing of the original, and shares what lies outside of it."""

import functools
import weakref

import pytest
import torch
from torch import nn

import decentral
from decentral.training.model.module_copies import copy_module


def recursive(layer):
    def call(x, depth=2):
        return call(x, depth - 1) if depth else layer(x)

    return call


def through(container, get):
    return lambda x: get(container)(x)


REFERENCES = {
    "default": lambda layer: lambda x, inner=layer: inner(x),
    "keyword": lambda layer: lambda x, *, inner=layer: inner(x),
    "list": lambda layer: through([layer], lambda layers: layers[0]),
    "key": lambda layer: through({layer: 1}, lambda names: next(iter(names))),
    "weak": lambda layer: through(weakref.ref(layer), lambda reference: reference()),
    "partial": lambda layer: functools.partial(lambda scale, x: scale * layer(x), 1),
    "decorated": lambda layer: torch.no_grad()(layer.forward),
    "method of a tensor": lambda layer: layer.weight.matmul,
    "recursive": recursive,
}


@pytest.mark.parametrize("kind", REFERENCES)
def test_a_function_of_a_copy_uses_the_layers_of_the_copy(kind):
    model, x = nn.Linear(1, 1, bias=False), torch.ones(1)
    model.call = REFERENCES[kind](model)
    model.calls = [(model.call,)]
    first = copy_module(model)
    models = model, first, copy_module(first)
    for value, each in enumerate(models):
        nn.init.constant_(each.weight, value)
    assert [each.call(x).item() for each in models] == [0, 1, 2]
    assert [each.calls[0][0](x).item() for each in models] == [0, 1, 2]


def test_a_hook_still_logs_to_the_scripts_variables():
    model, modes, calls = nn.Identity(), [], 0

    def hook(*_):
        nonlocal calls
        calls += 1
        modes.append(model.training)

    model.register_forward_hook(hook)
    copy_module(model).eval()(0)
    assert (modes, calls) == ([False], 1)


class Centered(nn.Linear):
    def __init__(self, persistent):
        super().__init__(1, 1)
        nn.init.ones_(self.weight), nn.init.ones_(self.bias)
        self.register_buffer("center", torch.zeros(1), persistent=persistent)

    def forward(self, x):
        if self.training:
            self.center.add_(x.mean())
        return super().forward(x - self.center)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["sim", "ray"])
def test_a_statistic_that_is_not_persistent_is_returned_and_stored(
    small, engine, tmp_path, request
):
    def train(persistent):
        task = decentral.Task(Centered(persistent), nn.functional.l1_loss, (x, x))
        keys = {"out": tmp_path / str(persistent), "auto_resume": True, "checkpoint": {}}
        keys |= {"engine": "sim" if persistent else engine, "workers": 2}
        return decentral.run(small, task={"name": task, "batch_size": 2}, **keys)

    if engine == "ray":
        request.getfixturevalue("cluster")
    x = torch.linspace(0, 1, 32)[:, None]
    expected = train(True).model.center
    for result in train(False), train(False):  # the second reads the finished run
        torch.testing.assert_close(result.model.center, expected)
        assert "warnings" not in result.summary


def test_a_method_whose_class_closes_over_a_layer_uses_the_copy(said):
    layer = nn.Linear(1, 1, bias=False)

    class Net(nn.Sequential):
        def forward(self, x):
            return layer(x)

    first = copy_module(model := Net(layer))
    models = model, first, copy_module(first)
    for value, each in enumerate(models):
        nn.init.constant_(each[0].weight, value)
    assert [each(torch.ones(1)).item() for each in models] == [0, 1, 2]
    assert said == []


def test_a_reference_to_a_trained_layer_that_cannot_be_replaced_is_refused():
    script = {"model": (model := nn.Linear(1, 1))}
    exec("def hook(*_):\n global norm\n norm = model.weight.norm()", script)
    model.register_forward_hook(script["hook"])
    with pytest.raises(decentral.UserError, match="hook uses a layer of the original"):
        copy_module(model)
    copy_module(model.requires_grad_(False))(torch.ones(1))
    assert script["norm"] == model.weight.norm()


def test_a_property_that_uses_a_trained_layer_of_the_original_is_refused():
    layer = nn.Linear(1, 1)

    class Net(nn.Sequential):
        embedding = property(lambda self: layer.weight)

    with pytest.raises(decentral.UserError, match="uses a layer of the original"):
        copy_module(Net(layer))
