"""What plain PyTorch trains, decentral trains: the programs of tests/helpers/programs.py.

Each equals a plain loop of Local SGD, returns the model that it has evaluated, survives an
automatic checkpoint and a resume, and causes no warning. Every check of a user's code must pass.
"""

import inspect
import os
import warnings

import pytest
import torch
from torch.utils.data import default_collate

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.records.checkpoint_timer import CheckpointTimer
from decentral.tasks.snapshot import Snapshot
from decentral.utils.generators import seed_generators
from tests.helpers import as_if_large, programs
from tests.helpers.programs import PROGRAMS
from tests.helpers.runs import Diary, crash, rows_of, summary_of

pytestmark = pytest.mark.slow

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
    return loss(model(*inputs), target)


def averaged_tensors(model):
    state = model.state_dict()
    buffers = [b for name, b in model.named_buffers() if b.is_floating_point() and name in state]
    return [p for p in model.parameters() if p.requires_grad] + buffers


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
            for tensors in zip(*map(averaged_tensors, models), strict=True):
                mean = torch.stack(tensors).mean(0).detach()
                for tensor in tensors:
                    tensor.detach().copy_(mean)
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


@pytest.mark.parametrize("name", PROGRAMS)
def test_the_simulator_trains_a_program(name, tmp_path, monkeypatch, recwarn):
    assert_right_after_a_resume(name, config_of(name), tmp_path, monkeypatch)
    assert [str(each.message) for each in recwarn if each.category is UserWarning] == []
    assert "batching rule" not in str(warnings.filters)


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.nightly_except("momentum_teacher", "loss_module_reads_a_hook", "resnet")
def test_a_run_and_a_resume_leave_the_users_objects_unchanged(name, tmp_path):
    config = config_of(name, checkpoint={"every": 4})
    size = config["task"].get("batch_size")
    for steps in 4, STEPS:
        seed_generators(0)
        task = programs.task(3, 0, name, **PROGRAMS[name].options)
        before = Snapshot(model=task.model, loss=task.loss)
        config |= {"task": {"name": task, "batch_size": size}, "steps": steps}
        decentral.run(config, out=tmp_path, auto_resume=True)
        # A tensor of the loss is restored in place, which only advances its version.
        assert before.changes() == (["loss.step"] if name == "annealed_loss" else [])
        assert getattr(task.loss, "step", 0) == 0


@pytest.fixture
def large(monkeypatch):
    as_if_large.apply(monkeypatch.setattr)
    yield
    as_if_large.undo()


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.nightly_except("gradient_of_none", "resnet")
def test_the_simulator_trains_a_program_as_if_it_were_large(large, name, tmp_path, monkeypatch):
    assert_right_after_a_resume(name, config_of(name), tmp_path, monkeypatch)


# Workers with different vocabularies would average different letters, so a run refuses that.
ON_RAY = sorted(PROGRAMS.keys() - {"vocabulary_from_set"})


@pytest.mark.parametrize("name", ON_RAY)
@pytest.mark.nightly_except("gradient_of_none")
def test_ray_trains_a_program_as_if_it_were_large(cluster, large, name, tmp_path, monkeypatch):
    config = config_of(name, engine="ray", workers=2, ray={"send_early": True, "ahead_s": 0})
    config["task"] |= {"driver": os.getpid(), "is_large": True}
    assert_right_after_a_resume(name, config, tmp_path, monkeypatch)


@pytest.mark.parametrize("name", ON_RAY)
@pytest.mark.nightly_except("gpt_with_lambda")
def test_ray_trains_a_program(cluster, name, tmp_path, monkeypatch):
    config = config_of(name, engine="ray", workers=2, ray={"send_early": True, "ahead_s": 0})
    config["task"]["driver"] = os.getpid()
    assert_right_after_a_resume(name, config, tmp_path, monkeypatch)


WITH_STATE = [name for name, program in PROGRAMS.items() if program.state is not None]


def config_on(engine, name, request, **keys):
    config = config_of(name, engine=engine, **keys)
    if engine == "ray":
        request.getfixturevalue("cluster")
        config |= {"ray": {"cpus_per_worker": 0}}
    return config


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.parametrize("name", WITH_STATE)
@pytest.mark.nightly_except(*(f"{name}-sim" for name in WITH_STATE), "annealed_loss-ray")
def test_a_replacement_of_worker_0_gets_the_state_of_a_program(name, engine, request):
    faults = [{"kind": "kill", "worker": 0, "step": 4}]
    result = decentral.run(config_on(engine, name, request, faults=faults))
    losses, model = plain_loop(name, result.config, replaced_at=4)
    assert [*result.metrics.loss] == pytest.approx(losses, rel=1e-9)
    assert_same_model(name, result.model, model)


@pytest.mark.parametrize("engine", ["sim", "ray"])
@pytest.mark.parametrize("name", WITH_STATE)
@pytest.mark.nightly_except(*(f"{name}-sim" for name in WITH_STATE), "momentum_teacher-ray")
def test_a_worker_with_a_nan_batch_gets_the_state_of_a_program(name, engine, request):
    config = config_on(engine, name, request, record={"every": 1})
    sampler = build(load(config)).data.sampler([0, 1, 2])
    samples = [{*sampler.indices(step)[0].tolist()} for step in range(STEPS)]
    config["task"]["nan"] = min(samples[1] - samples[6] - samples[7])  # not after the last average
    result = decentral.run(config)
    assert result.summary["not_finite"] == "the loss of worker 0 is not finite at step 1"
    assert_same_model(name, result.model, plain_loop(name, result.config)[1])


# A sweep stores its options as YAML, which cannot hold a Namespace.
SWEPT = sorted(PROGRAMS.keys() - {"argparse_options"})
SWEEPS = {"sample": ["vocabulary_from_set", "model_built_at_import", "plain_options"], "all": SWEPT}


@pytest.mark.parametrize("names", SWEEPS.values(), ids=SWEEPS)
@pytest.mark.nightly_except("sample")
def test_a_sweep_trains_the_programs(names, tmp_path):
    methods = {name: {"task": config_of(name)["task"]} for name in names}
    for method in methods.values():
        method["task"]["name"] = "tests.helpers.programs:task"
    compare = {"methods": methods, "processes": 1}
    sweep = config_of(names[0], compare=compare, network={"compute_ms": 1})
    assert decentral.compare(sweep, out=tmp_path).failed.empty
    for name in names:
        (out,) = tmp_path.glob(f"points/{name}-*")
        summary = summary_of(out)
        assert (summary["status"], summary.get("warnings", [])) == ("done", []), name
        if name != "model_built_at_import":  # its weights are those of the sweep's process
            losses, _ = plain_loop(name, load(out / "config.yaml"))
            expected = pytest.approx(losses, rel=PROGRAMS[name].tolerance)
            assert [row["loss"] for row in rows_of(out)] == expected, name
