"""Any fault in any phase: the run continues, or ends with a checkpoint from which it resumes.

The name of a case seeds the choice of the failing worker, function and call.
"""

import functools
import os
import random
import signal
from pathlib import Path

import pytest
import torch
from ray import exceptions

import decentral
from decentral.core.synchronous import SynchronousReplica
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.engines.cluster.calls import evaluating, saving, training
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.processes import call_errors
from decentral.engines.cluster.processes.call_errors import Cause
from decentral.engines.cluster.processes.ray_processes import RayProcesses
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_evaluation import WorkerEvaluation
from decentral.errors import NodeError, RunError, StepError, is_device_fault
from decentral.network.transport import Transport
from decentral.records.storage import Storage
from tests.helpers.runs import Diary, rows_of

WORKERS, STEPS = 3, 24


class Unlisted(Exception):
    pass


class UnlistedInRay(exceptions.RayError):
    pass


def device_error(text):
    return torch.AcceleratorError(f"CUDA error: {text}")


# The functions of each phase, with the last call of each that may fail.
PHASES = {
    "start": [(ClusterWorker, "__init__", 1), (ClusterWorker, "rendezvous", 1)],
    "step": [(SynchronousReplica, "run_step", 20)],
    "exchange": [(Transport, "start_exchange", 8), (training, "_barrier", 3)],
    "evaluation": [(evaluating, "average", 1), (WorkerEvaluation, "evaluate", 1)],
    "checkpoint": [(saving, "hash_tensors", 2), (saving, "save", 2)],
    "join": [(ClusterWorker, "transfer_state", 1), (ClusterWorker, "prepare", 1)],
    "end": [(evaluating, "model_for_driver", 1)],
}
IN_WORKER = {
    "user": lambda: ValueError("a bug"),
    "gpu": lambda: device_error("uncorrectable ECC error encountered"),
    "unlisted": lambda: Unlisted("nobody has thought of this"),
    "death": lambda: os.kill(os.getpid(), signal.SIGKILL),
}
IN_DRIVER = {  # the method of `RayProcesses` that raises, and its exception
    "node": ("result", lambda: exceptions.NodeDiedError("the node is gone")),
    "unlisted answer": ("result", UnlistedInRay),
    "request": ("wait", lambda: exceptions.RpcError("the head is busy")),
}
OF_WORKERS = {"gpu", "death", "node"}


def task(workers, seed, folder: str, phase: str, fault: str):
    if torch.distributed.is_initialized():  # only on workers
        inject(Path(folder[1:]), phase, fault)
    x = torch.randn(96, 3, generator=torch.Generator().manual_seed(0))
    data = x, x.sum(1, keepdim=True)
    return decentral.Task(torch.nn.Linear(3, 1), torch.nn.functional.mse_loss, data, data)


def claim(flag):
    """Return whether this is the first call with `flag`, in any process."""
    try:
        flag.mkdir()
    except FileExistsError:
        return False
    return True


def inject(folder, phase, fault):
    rng = random.Random(f"{phase} {fault}")
    owner, name, last_call = rng.choice(PHASES[phase])
    function, calls, failing_call = getattr(owner, name), [], rng.randint(1, last_call)

    @functools.wraps(function)
    def failing(*arguments, **options):
        calls.append(None)
        if len(calls) == failing_call and claim(folder / "reached") and fault in IN_WORKER:
            raise IN_WORKER[fault]()
        return function(*arguments, **options)

    setattr(owner, name, failing)


def inject_in_driver(monkeypatch, folder, name, make_error):
    function = getattr(RayProcesses, name)

    def failing(*arguments):
        if (folder / "reached").exists() and claim(folder / "raised"):
            raise make_error()
        return function(*arguments)

    monkeypatch.setattr(RayProcesses, name, failing)


def replace_a_worker(monkeypatch):
    """Kill the last worker at step 4. The others wait for its replacement."""
    replacements, run = RayEngine.replacements, RayEngine.train

    def killing(engine, segment, ahead):
        if segment.start == 4:
            os.kill(engine._worker_group.workers[WORKERS - 1].pid, signal.SIGKILL)
        return run(engine, segment, ahead)

    def waiting(engine, absent):
        engine._worker_group.wait_for(absent)
        return replacements(engine, absent)

    monkeypatch.setattr(RayEngine, "train", killing)
    monkeypatch.setattr(RayEngine, "replacements", waiting)


@pytest.mark.parametrize("fault", [*IN_WORKER, *IN_DRIVER])
@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.nightly_except("step-gpu", "exchange-unlisted answer")
def test_a_run_continues_or_saves(cluster, tmp_path, monkeypatch, phase, fault):
    out = tmp_path / "run"
    options = {"folder": f"@{tmp_path}", "phase": phase, "fault": fault}
    config = {
        "engine": "ray",
        "workers": WORKERS,
        "steps": STEPS,
        "task": {"name": f"{__name__}:task", "batch_size": 4, **options},
        "optimizer": {"name": "sgd", "lr": 0.05},
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": "ring",
        "network": {"compute_ms": 1},
        "record": {"every": 2, "evaluate_every": 12},
        "checkpoint": {"every": 8} if phase == "checkpoint" else {},
        "ray": {"ahead_s": 0},
    }
    with monkeypatch.context() as faulty:
        if fault in IN_DRIVER:
            inject_in_driver(faulty, tmp_path, *IN_DRIVER[fault])
        if phase == "join":
            replace_a_worker(faulty)
        diary, error = Diary(), None
        try:
            decentral.run(config, out=out, watcher=diary)
        except RunError as raised:
            error = raised
    assert (tmp_path / ("reached" if fault in IN_WORKER else "raised")).exists()
    if error is not None:
        assert fault not in OF_WORKERS, error
        steps = [entry[1] for entry in diary.entries if entry[0] == "advance"]
        if steps:
            assert Checkpoints(Storage(out / "checkpoints")).newest().step >= steps[-1], error
        decentral.run(config, out=out, auto_resume=True)
    rows = rows_of(out)
    assert [row["step"] for row in rows] == [*range(2, STEPS + 1, 2)]
    assert rows[-1]["loss"] < 0.2 * rows[0]["loss"]


@pytest.mark.parametrize(
    ("text", "is_fault"),
    [
        ("uncorrectable ECC error encountered", True),
        ("CUDA-capable device(s) is/are busy or unavailable", True),
        ("an error that CUDA does not have yet", True),
        ("device-side assert triggered", False),
        ("out of memory", False),
        ("CUBLAS_STATUS_INVALID_VALUE when calling `cublasSgemm`", False),
    ],
)
def test_only_errors_that_another_gpu_may_not_have_are_faults(text, is_fault):
    wrapped = StepError(0, 3, "the loss has failed")
    wrapped.__context__ = device_error(text)
    assert is_device_fault(wrapped) == is_device_fault(RuntimeError(f"CUDA error: {text}"))
    assert call_errors.of_process(wrapped, 1).cause is (
        Cause.WORKER if is_fault else Cause.USER_CODE
    )


@pytest.mark.parametrize(
    ("has_begun", "is_new", "cause"),
    [(False, True, Cause.OTHER), (True, False, Cause.OTHER), (True, True, Cause.WORKER)],
    ids=["start", "step", "replacement"],
)
def test_a_build_for_other_gpus_stops_the_run_unless_others_can_train(has_begun, is_new, cause):
    wrapped = StepError(0, 0, "the loss has failed")
    wrapped.__context__ = device_error("no kernel image is available for execution on the device")
    error = call_errors.in_run(call_errors.of_process(wrapped, 1), has_begun, is_new)
    assert (error.cause, error.has_died) == (cause, False)
    assert "Turing" in error.description


def test_every_exception_of_ray_is_classified():
    kinds = [each for each in vars(exceptions).values() if isinstance(each, type)]
    kinds = [kind for kind in kinds if issubclass(kind, exceptions.RayError)]
    causes = {}
    for kind in kinds:
        # The constructors differ, and some need a cluster.
        members = {"__init__": lambda _: None, "__str__": lambda _: "", "actor_init_failed": False}
        causes[kind.__name__] = call_errors.of_ray(type("Error", (kind,), members)()).cause
    for name in "ActorDiedError", "OutOfMemoryError", "ObjectLostError", "RuntimeEnvSetupError":
        assert causes[name] is Cause.WORKER
    for name in "RayTaskError", "ObjectStoreFullError", "LocalRayletDiedError", "RayError":
        assert causes[name] is Cause.OTHER


@pytest.mark.parametrize(
    ("has_begun", "cause"), [(False, Cause.OTHER), (True, Cause.WORKER)], ids=["start", "later"]
)
def test_a_machine_that_lacks_something_stops_only_a_run_that_has_not_begun(has_begun, cause):
    error = call_errors.of_process(NodeError("does not see the files"), 1)
    assert call_errors.in_run(error, has_begun, is_new=True).cause is cause


def dying_task(workers, seed, folder: str, method: str):
    """Worker 0 dies in a `method` of its worker, once the folder has the file `resumes`."""
    flags = Path(folder[1:])
    owner = saving if method == "load" else ClusterWorker
    function = getattr(owner, method)

    @functools.wraps(function)
    def dying(worker, *arguments):
        if worker.number == 0 and claim(flags / "died"):
            IN_WORKER["death"]()
        return function(worker, *arguments)

    if torch.distributed.is_initialized() and (flags / "resumes").exists():
        setattr(owner, method, dying)
    x = torch.randn(96, 3, generator=torch.Generator().manual_seed(0))
    return decentral.Task(torch.nn.Linear(3, 3), torch.nn.functional.mse_loss, (x, 3 * x))


@pytest.mark.parametrize("method", ["step_seconds", "load"])
@pytest.mark.nightly
def test_a_death_before_or_while_a_run_loads_keeps_the_trained_model(cluster, tmp_path, method):
    config = {
        "engine": "ray",
        "task": {"name": f"{__name__}:dying_task", "folder": f"@{tmp_path}", "method": method},
        "optimizer": {"name": "sgd", "lr": 0.2},
        "algorithm": {"name": "local_sgd", "period": 4},
    }
    decentral.run(config, workers=2, steps=100, out=tmp_path / "run", auto_resume=True)
    (tmp_path / "resumes").touch()
    result = decentral.run(config, workers=3, steps=104, out=tmp_path / "run", auto_resume=True)
    assert (tmp_path / "died").exists()
    torch.testing.assert_close(result.model.weight, 3 * torch.eye(3), rtol=0, atol=1e-3)
