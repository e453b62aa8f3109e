"""What plain PyTorch trains, decentral trains: the programs of tests/helpers/programs.py.

Each equals a plain loop of Local SGD, returns the model that it has evaluated, survives an
automatic checkpoint and a resume, and causes no warning. Every check of a user's code must pass.
"""

import os
import warnings

import pytest
import torch

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.inspection.snapshot import Snapshot
from decentral.utils.generators import seed_generators
from tests.helpers import as_if_large, programs
from tests.helpers.pretended_gpu import needs_compiler, run_on_gpu
from tests.helpers.program_checks import (
    STEPS,
    assert_right_after_a_resume,
    assert_same_model,
    config_of,
    plain_loop,
)
from tests.helpers.programs import ON_GPU, ON_RAY, PROGRAMS
from tests.helpers.runs import rows_of, summary_of

pytestmark = pytest.mark.slow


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


def train_on_gpu(name, out):
    config = config_of(name, sim={"device": "cuda"})
    with pytest.MonkeyPatch.context() as patch:
        assert_right_after_a_resume(name, config, out, patch)


@pytest.mark.system
@needs_compiler
@pytest.mark.parametrize("name", ON_GPU)
@pytest.mark.nightly_except("gpt_with_lambda", "resnet")
def test_the_simulator_trains_a_program_on_a_gpu(gpu_process, name, tmp_path):
    config_of(name)  # skips the test if a package is missing
    run_on_gpu(train_on_gpu, name, tmp_path)


def losses_with_autocast(name, device, dtype):
    keys = {"dtype": "float32", "gradient": {"autocast": dtype}, "sim": {"device": device}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.backends.mkldnn, "enabled", False)  # its LSTM needs a recent CPU
        return [*decentral.run(config_of(name, **keys)).metrics.loss]


# These combine the outputs with tensors of another dtype, which plain PyTorch refuses too.
WITHOUT_AUTOCAST = {
    "callable_trainer_with_a_compiled_layer",
    "loss_updates_a_buffer_of_the_model",
    "method_of_a_trainer",
    "plain_options",
    "vq_vae",
}


@pytest.mark.system
@needs_compiler
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", sorted({*ON_GPU} - WITHOUT_AUTOCAST))
@pytest.mark.nightly_except("resnet-bfloat16", "gpt_with_lambda-float16")
def test_autocast_on_a_gpu_gives_the_losses_of_the_cpu(gpu_process, name, dtype):
    config_of(name)  # skips the test if a package is missing
    on_cpu, on_gpu = (run_on_gpu(losses_with_autocast, name, d, dtype) for d in ("cpu", "cuda"))
    # The devices cast different operations, and bfloat16 has 8 significant bits.
    assert on_gpu == pytest.approx(on_cpu, rel=0.05)


@pytest.mark.parametrize("name", ON_RAY)
@pytest.mark.nightly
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
@pytest.mark.timeout(900)
@pytest.mark.nightly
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
        warnings = summary.get("warnings", [])
        if name in ("vocabulary_from_set", "model_built_at_import"):  # they vary by process
            warnings = [each for each in warnings if "differs from the driver" not in each]
        assert (summary["status"], warnings) == ("done", []), name
        if name != "model_built_at_import":  # its weights are those of the sweep's process
            losses, _ = plain_loop(name, load(out / "config.yaml"))
            expected = pytest.approx(losses, rel=PROGRAMS[name].tolerance)
            assert [row["loss"] for row in rows_of(out)] == expected, name
