"""Compares runs of the programs of programs.py with a plain loop of Local SGD on the CPU."""

import inspect
import warnings

import pytest
import torch
from torch.utils.data import default_collate

import decentral
from decentral.engines.experiment import build
from decentral.records.checkpoint_timer import CheckpointTimer
from decentral.utils.generators import seed_generators
from tests.helpers import programs
from tests.helpers.programs import PROGRAMS
from tests.helpers.runs import Diary, crash

STEPS, PERIOD = 8, 3
SGD = {"lr": 0.05, "momentum": 0.8}


def config_of(name, **keys):
    if name == "gpt2":
        pytest.importorskip("transformers")
    task = {"name": programs.task, "program": name, **PROGRAMS[name].options}
    if PROGRAMS[name].sampler is None:
        task["batch_size"] = 4
    return {
        "workers": 3,
        "steps": STEPS,
        "dtype": "float64",
        "task": task,
        "optimizer": {"name": "sgd", **SGD},
        "algorithm": {"name": "local_sgd", "period": PERIOD},
        "record": {"every": 1, "evaluate_every": 4},
    } | keys


def arguments_of(name):
    """Build a program anew, so that the plain loop needs no copy of a model."""
    seed_generators(0)
    arguments = programs.arguments_of(name, **PROGRAMS[name].options)
    if arguments["model"] is programs.MODEL:
        model = arguments["model"] = programs.mlp()
        model.load_state_dict(programs.MODEL.state_dict())
        model.register_forward_hook(lambda layer, inputs, output: output + layer[2].bias)
    arguments["model"].double()
    return arguments


def loss_of(arguments, model, samples):
    batch, loss = arguments.get("collate", default_collate)(samples), arguments["loss"]
    if loss is None:
        return model(**batch).loss
    if "model" in inspect.signature(loss).parameters:
        value = loss(model, batch)
        return value["loss"] if isinstance(value, dict) else value
    *inputs, target = batch.values() if isinstance(batch, dict) else batch
    with warnings.catch_warnings():  # torch.compile hides this warning, unless it is an error
        warnings.filterwarnings("ignore", "The .grad attribute of a Tensor that is not a leaf")
        return loss(model(*inputs), target)


def averaged_tensors(model):
    state = model.state_dict()
    buffers = [b for name, b in model.named_buffers() if b.is_floating_point() and name in state]
    return [p for p in model.parameters() if p.requires_grad] + buffers


def average(models):
    for tensors in zip(*map(averaged_tensors, models), strict=True):
        mean = torch.stack(tensors).mean(0).detach()
        for tensor in tensors:
            tensor.detach().copy_(mean)


def plain_loop(name, config, replaced_at=None):
    """Return the loss of each step and the mean model, given the run's batches and seeds.

    Worker 0 is replaced before the step `replaced_at`, and so is a worker that is not finite at an
    average.
    """
    sampler = build(config).data.sampler([*range(config.workers)])
    workers = [arguments_of(name) for _ in range(config.workers)]
    models = [each["model"] for each in workers]
    if (sample := config.task.options.get("nan", -1)) >= 0:
        for each in workers:
            each["train"][sample][0].fill_(torch.nan)
    optimizers = [torch.optim.SGD(model.parameters(), **SGD) for model in models]

    def weights_and_momenta(number):
        weights = averaged_tensors(models[number])
        return weights + [optimizers[number].state[p]["momentum_buffer"] for p in weights]

    @torch.no_grad()
    def replace(number):
        others = [other for other in range(config.workers) if other != number]
        for own, *theirs in zip(*map(weights_and_momenta, [number, *others]), strict=True):
            own.copy_(torch.stack(theirs).mean(0))
        states = (PROGRAMS[name].state(models[i], workers[i]["loss"]) for i in (number, others[0]))
        for own, first in zip(*states, strict=True):
            own.copy_(first)

    losses = [0.0] * STEPS
    for step in range(STEPS):
        if step == replaced_at:
            replace(0)
        for number, size in enumerate(sampler.sizes_at(step)):
            rows = sampler.indices(step)[number, :size]
            own = workers[number]
            seed_generators(sampler.seed(step, number))
            optimizers[number].zero_grad()
            loss = loss_of(own, own["model"], [own["train"][row] for row in rows])
            loss.backward()
            optimizers[number].step()
            losses[step] += loss.item() / config.workers
        if (step + 1) % PERIOD == 0 or step + 1 == STEPS:
            for number, model in enumerate(models):
                if any(tensor.isnan().any() for tensor in averaged_tensors(model)):
                    replace(number)
            average(models)
    for parameters in zip(*(model.parameters() for model in models), strict=True):
        if not all(map(parameters[0].equal, parameters)):  # a teacher
            parameters[0].detach().copy_(torch.stack(parameters).mean(0))
    return losses, models[0]


def assert_same_model(name, found, expected):
    tolerance = PROGRAMS[name].tolerance
    states = found.state_dict(), expected.state_dict()
    torch.testing.assert_close(*states, rtol=tolerance, atol=tolerance)
    if PROGRAMS[name].state is not None:
        loss = arguments_of(name)["loss"]
        torch.testing.assert_close(*(PROGRAMS[name].state(m, loss) for m in (found, expected)))


def assert_right_after_a_resume(name, config, out, monkeypatch):
    monkeypatch.setattr(CheckpointTimer, "is_due", True)
    crash(config, out, 6)
    assert [*out.glob("checkpoints/*/automatic")]
    monkeypatch.setattr(CheckpointTimer, "is_due", False)
    result = decentral.run(config, out=out, auto_resume=True, watcher=(diary := Diary()))
    assert ("begin", STEPS, 0) not in diary.entries
    assert result.summary.get("warnings", []) == []

    tolerance = PROGRAMS[name].tolerance
    losses, model = plain_loop(name, result.config)
    assert [*result.metrics.loss] == pytest.approx(losses, rel=tolerance)
    assert_same_model(name, result.model, model)

    arguments = arguments_of(name)
    if isinstance(arguments["loss"], torch.nn.Module):
        arguments["loss"].eval()
    draws = 100 if PROGRAMS[name].is_random else 1
    model = result.model
    if PROGRAMS[name].loss_refers_to_model:
        model = arguments["model"]
        model.load_state_dict(result.model.state_dict())
    values = [loss_of(arguments, model.eval(), arguments["test"]) for _ in range(draws)]
    spread, mean = torch.std_mean(torch.stack(values).detach(), correction=0)
    expected = pytest.approx(mean.item(), rel=tolerance, abs=4 * spread.item())
    assert result.summary["final"]["eval_loss"] == expected
