"""Runs on a Ray cluster whose workers have the pretended GPU, and whose driver has none."""

import os
import random
import re
import runpy
import signal
from pathlib import Path

import pytest
import ray
import torch
from torch import nn

import decentral
from decentral.cli.tools.doctor import gpu_simulator, gpu_task
from decentral.cli.tools.doctor.gpus import CONFIG as DOCTOR
from decentral.cli.tools.doctor.gpus import GpuChecks
from decentral.config.reading import load
from decentral.config.schema import RayConfig
from decentral.errors import UserError, WorkerError
from decentral.network import transport
from tests.helpers import bucketed_task, pretended_gpu
from tests.helpers.bucketed_task import CONFIG, assert_same_weights
from tests.helpers.pretended_gpu import Fault, live_communicators, watch_nccl
from tests.helpers.program_checks import assert_right_after_a_resume, config_of
from tests.helpers.programs import ON_GPU, ON_RAY

pytestmark = [pytest.mark.system, pretended_gpu.needs_compiler]

ON_GPUS = load(CONFIG, {"engine": "ray", "ray.gpus_per_worker": 1, "workers": 2})
MACHINES = {"ray.gpus_per_worker": 2, "ray.processes_per_worker": 2, "ray.fsdp": False}
OVER_NCCL = MACHINES | {"ray.backend": "nccl"}


@pytest.fixture(scope="module", autouse=True)
def gpus(alone):
    with pretended_gpu.gpu_cluster():
        yield


@pytest.mark.parametrize(
    "changes",
    [
        {"workers": 3, "task.at": 3},
        {"workers": 3, "task.at": 4},
        MACHINES | {"task.at": 3},
        OVER_NCCL | {"task.at": 3},
        OVER_NCCL | {"task.at": 4},
    ],
    ids=["gossip", "mean", "machines", "nccl-gossip", "nccl-mean"],
)
@pytest.mark.nightly
def test_no_weight_moves_at_the_rate_0_if_a_worker_dies_in_an_exchange(tmp_path, changes):
    config = load(ON_GPUS, changes | {"optimizer.lr": 0, "on_worker_failure": "shrink"})
    config = load(config, {"ray.timeout_s": 3600})  # the driver's abort must end each wait
    result = decentral.run(config, **{"task.flag": f"{tmp_path}/killed"})
    assert [each["lost"] for each in result.summary["failures"]] == [[1]]
    assert_same_weights(result, decentral.run(config, engine="sim", **{"task.at": 0}))


def stop_when_replaced(progress):
    if progress.metrics.get("workers_lost") and not progress.metrics["workers_waiting"]:
        progress.stop()


# Whether a call of NCCL belongs to a phase. Only the model's messages have many elements.
PHASES = {
    "computes": lambda call: False,
    "sends": lambda call: call.name == "send" and call.elements > 100,
    "receives": lambda call: call.name == "recv" and call.elements > 100,
    "averages": lambda call: call.name == "allreduce" and call.elements > 100,
    "connects": lambda call: call.name == "init",
    "connects neighbours": lambda call: call.name == "send" and call.elements == 1,
}


class Killer:
    """Runs in each worker, and kills workers in turn. It keeps its notes as files in `folder`.

    Each of `deaths` is a phase, a worker, and the number of that worker's event in the phase.
    """

    def __init__(self, deaths, folder):
        self.deaths = deaths
        self.folder = Path(folder)
        self.rank = None  # known once NCCL starts
        self.events = 0

    def is_due(self, phases):
        """Count an event that belongs to `phases`, and return whether this process must die."""
        past = len([*self.folder.glob("death *")])
        if past == len(self.deaths):
            return False
        phase, victim, at = self.deaths[past]
        if self.rank != victim or phase not in phases:
            return False
        self.events += 1
        if self.events == at:
            (self.folder / f"death {past}").touch()
        return self.events == at

    def in_nccl(self, call):
        if call.size == 1:  # a communicator is being freed
            return None
        if call.name == "init":
            self.rank = call.rank
            (self.folder / f"earlier communicators {live_communicators()}").touch()
        phases = [phase for phase, includes in PHASES.items() if includes(call)]
        return Fault.DEATH if self.is_due(phases) else None

    def in_forward_pass(self, module, inputs):
        if module.training and self.is_due(["computes"]):
            os.kill(os.getpid(), signal.SIGKILL)


def with_a_killer(workers, seed, deaths: list, folder: str):
    task = bucketed_task.task(workers, seed)
    if torch.cuda.is_available():  # only on workers
        killer = Killer(deaths, folder)
        watch_nccl(killer.in_nccl)
        # A function, because a copy of the model would also copy the object of a method.
        task.model.register_forward_pre_hook(lambda *both: killer.in_forward_pass(*both))
    return task


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("policy", ["shrink", "replace"])
@pytest.mark.parametrize("phase", PHASES)
@pytest.mark.nightly_except("receives-shrink-0", "connects neighbours-shrink-0")
def test_the_others_survive_a_death_in_any_phase_and_no_weight_moves(tmp_path, phase, policy, seed):
    """The emulator ends a survivor that uses a freed communicator, so it would be lost too."""
    draw = random.Random(f"{phase} {policy} {seed}")
    if "connects" in phase:  # workers connect again after the last of them has died
        workers = 4
        deaths = [["computes", 3, draw.randint(3, 10)], [phase, draw.randrange(3), 1]]
    else:
        workers = draw.choice([3, 4])
        at = draw.randint(1, 3) if phase == "averages" else draw.randint(3, 10)
        deaths = [[phase, draw.randrange(workers), at]]
    changes = {
        "workers": workers,
        "steps": 16 if policy == "shrink" else 20_000,
        "optimizer.lr": 0,
        "on_worker_failure": policy,
        "ray.send_early": draw.choice([True, False]),
        "ray.timeout_s": 3600,  # the driver's alert must end each wait
        "task.name": f"{__name__}:with_a_killer",
        "task.deaths": deaths,
        "task.folder": str(tmp_path),
    }
    print(changes)
    callbacks = [stop_when_replaced] if policy == "replace" else []
    result = decentral.run(load(ON_GPUS, changes), callbacks=callbacks)
    lost = [worker for each in result.summary["failures"] for worker in each["lost"]]
    assert sorted(lost) == sorted(victim for _, victim, _ in deaths)
    if policy == "replace":
        assert result.summary["final"]["workers_waiting"] == 0
    else:
        assert result.summary["status"] == "done"
    unmoved = decentral.run(ON_GPUS, engine="sim", workers=workers, **{"optimizer.lr": 0})
    assert_same_weights(result, unmoved)
    if "connects" not in phase:  # an abandoned start keeps its communicator until the timeout
        assert [file.name for file in tmp_path.glob("earlier*")] == ["earlier communicators 0"]


def dying_while_nccl_starts(workers, seed, folder: str, size: int):
    """Worker 1 dies in a step. Then worker 0 dies in the start of its group of `size` workers."""
    first, second = Path(folder, "first"), Path(folder, "second")

    def die_in_the_start(call):
        is_due = first.exists() and not second.exists()
        if is_due and (call.name, call.rank, call.size) == ("init", 0, size):
            second.touch()
            return Fault.DEATH
        return None

    if torch.cuda.is_available():  # only on workers
        watch_nccl(die_in_the_start)
    return bucketed_task.task(workers, seed, at=3, flag=str(first))


@pytest.mark.parametrize("size", [3, 2], ids=["everyone", "subgroup"])
@pytest.mark.nightly
def test_the_others_continue_if_a_second_worker_dies_while_nccl_starts(tmp_path, size):
    changes = {
        "workers": 4,
        "algorithm": {"name": "hierarchical_sgd", "period": 4, "group_period": 1, "groups": 2},
        "topology": None,
        "task.name": f"{__name__}:dying_while_nccl_starts",
        "task.folder": str(tmp_path),
        "task.size": size,
        "on_worker_failure": "shrink",
        "ray.send_early": False,
        "ray.timeout_s": 3600,  # the driver's alert must end each wait
    }
    summary = decentral.run(load(ON_GPUS, changes)).summary
    assert summary["status"] == "done"
    assert sorted(worker for each in summary["failures"] for worker in each["lost"]) == [0, 1]


@pytest.mark.parametrize("name", sorted({*ON_RAY} & {*ON_GPU}))
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # of torch.compile, in the plain loop
@pytest.mark.nightly
def test_workers_on_gpus_train_a_program(name, tmp_path, monkeypatch):
    settings = {"gpus_per_worker": 1, "send_early": True, "ahead_s": 0}
    config = config_of(name, engine="ray", workers=2, ray=settings)
    config["task"]["driver"] = os.getpid()
    assert_right_after_a_resume(name, config, tmp_path, monkeypatch)


class Hits:
    def reset(self):
        self.hits = self.seen = 0

    def update(self, scores, target):
        self.hits = self.hits + (scores.argmax(1) == target).sum()
        self.seen += len(target)

    def compute(self):
        return self.hits / self.seen


class HitsModule(Hits, nn.Module):
    pass


def hits_by_numpy(output, target):
    return (output.numpy().argmax(1) == target.numpy()).mean()


def require_gpu(module, inputs):
    assert inputs[0].is_cuda, "this kernel needs CUDA tensors"
    assert torch.backends.cudnn.benchmark


def only_for_gpus(workers, seed):
    task = bucketed_task.task(workers, seed)
    task.model.register_forward_pre_hook(require_gpu)
    metrics = {"numpy": hits_by_numpy, "object": Hits(), "module": HitsModule()}
    parts = task.model, task.loss, task.train, task.test
    return decentral.Task(*parts, shards=task.shards, metrics=metrics)


@pytest.mark.parametrize("changes", [{}, MACHINES], ids=["workers", "machines"])
@pytest.mark.nightly
def test_a_model_that_needs_a_gpu_trains_with_metrics_that_need_a_cpu(changes, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    result = decentral.run(ON_GPUS, **changes, **{"task.name": f"{__name__}:only_for_gpus"})
    assert_same_weights(result, simulated := decentral.run(ON_GPUS, engine="sim"))
    expected = simulated.summary["final"]["eval_accuracy"]
    for name in "numpy", "object", "module":
        assert result.summary["final"][f"eval_{name}"] == pytest.approx(expected)


def test_a_task_that_fails_on_the_worker_is_refused_before_anything_is_written(tmp_path):
    with pytest.raises(UserError, match="fails on its first batch"):  # without cudnn.benchmark
        decentral.run(ON_GPUS, out=tmp_path / "run", **{"task.name": f"{__name__}:only_for_gpus"})
    assert not (tmp_path / "run/config.yaml").exists()


def noting_gpus(workers, seed, folder: str, flag: str, at: int = 0):
    if torch.cuda.is_available():  # only on workers
        (own,), visible = ray.get_gpu_ids(), os.environ["CUDA_VISIBLE_DEVICES"]
        Path(folder, f"gpus-{os.getpid()}").write_text(f"{own} {visible}")
    return bucketed_task.task(workers, seed, at=at, flag=flag)


def noting(folder):
    task = {"name": f"{__name__}:noting_gpus", "folder": str(folder), "flag": f"{folder}/killed"}
    return {f"task.{key}": value for key, value in task.items()}


def numbers_of_visible_gpus(folder):
    """Return the number for each process, after checking that its own GPU is the first."""
    seen = [file.read_text().replace(",", " ").split() for file in folder.glob("gpus-*")]
    assert all(own == first for own, first, *_ in seen)
    return [len({*gpus}) for gpus in seen]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (MACHINES, [4] * 4),
        (MACHINES | {"ray.backend": "gloo"}, [1] * 4),
        ({"ray.gpus_per_worker": 0.5}, [1] * 2),
    ],
    ids=["machines", "gloo", "fractions"],
)
@pytest.mark.nightly_except("fractions")
def test_only_processes_that_use_nccl_see_the_other_gpus(tmp_path, changes, expected):
    decentral.run(ON_GPUS, **changes, **noting(tmp_path))
    assert numbers_of_visible_gpus(tmp_path) == expected


def test_without_torchs_experimental_interface_workers_use_gloo(monkeypatch):
    monkeypatch.delattr("torch.distributed.distributed_c10d.ReconfigureOptions")
    runpy.run_path(transport.__file__.replace("transport", "tcp/groups"))  # it still imports
    assert ON_GPUS.ray.peer_backend == "gloo"
    with pytest.raises(UserError, match="ReconfigureOptions"):
        decentral.run(ON_GPUS, **{"ray.backend": "nccl"})


def visible_gpus(worker):
    return os.environ["CUDA_VISIBLE_DEVICES"].split(",")


def test_a_launched_process_sees_only_its_own_gpu():
    (visible,) = decentral.launch(visible_gpus, workers=1, gpus_per_worker=2)
    assert len(visible) == 1


@pytest.mark.parametrize("changes", [{}, OVER_NCCL], ids=["workers", "machines"])
@pytest.mark.nightly_except("workers")
def test_a_replacement_joins_over_nccl_and_sees_all_gpus(tmp_path, changes):
    keys = {"task.at": 3, "on_worker_failure": "replace", "steps": 20_000, "optimizer.lr": 0}
    config = load(ON_GPUS, changes | keys | noting(tmp_path))
    result = decentral.run(config, callbacks=[stop_when_replaced])
    assert result.summary["final"]["workers_waiting"] == 0
    assert numbers_of_visible_gpus(tmp_path) == [4] * 3 * config.ray.processes_per_worker
    assert_same_weights(result, decentral.run(ON_GPUS, engine="sim", **{"optimizer.lr": 0}))


def one_kernel_at_a_time(workers, seed, flag: str):
    """The emulator runs a process's NCCL operations in turn, so that differing orders deadlock."""
    if torch.cuda.is_available():  # only on workers
        assert os.environ["NCCL_LAUNCH_ORDER_IMPLICIT"] == "1"
        watch_nccl(lambda call: Path(flag).touch() if call.name == "send" else None)
    return bucketed_task.task(workers, seed)


@pytest.mark.parametrize(
    "changes",
    [{}, {"algorithm.overlap": True}, {"ray.send_early": False}],
    ids=["buckets", "overlap", "whole"],
)
@pytest.mark.nightly_except("buckets")
def test_machines_over_nccl_launch_in_one_order_and_equal_the_simulator(tmp_path, changes):
    config, sent = load(ON_GPUS, changes), tmp_path / "sent through NCCL"
    task = {"task.name": f"{__name__}:one_kernel_at_a_time", "task.flag": str(sent)}
    result = decentral.run(config, **OVER_NCCL, **task)
    assert sent.exists()
    assert not result.summary["failures"]
    assert_same_weights(result, decentral.run(config, engine="sim"))


def without_nccl(workers, seed):
    if torch.cuda.is_available():  # only on workers
        watch_nccl(lambda call: Fault.ERROR)
    return bucketed_task.task(workers, seed)


@pytest.mark.parametrize("changes", [{}, MACHINES], ids=["workers", "machines"])
@pytest.mark.nightly
def test_if_nccl_cannot_start_the_run_shows_why_and_gloo_is_a_way_out(changes):
    config = load(ON_GPUS, changes | {"task.name": f"{__name__}:without_nccl"})
    with pytest.raises(WorkerError, match=r"(?s)/dev/shm.*ray\.backend=gloo"):
        decentral.run(config)
    result = decentral.run(config, **{"ray.backend": "gloo"})
    assert_same_weights(result, decentral.run(ON_GPUS, engine="sim"))


def without_links(workers, seed, after_death: bool, flag: str):
    """Collectives work, but NCCL cannot allocate the buffers between neighbours."""

    def fail_to_send(call):
        is_broken = not after_death or call.size < workers
        return Fault.ERROR if is_broken and call.name in ("send", "recv") else None

    if torch.cuda.is_available():  # only on workers
        watch_nccl(fail_to_send)
    return bucketed_task.task(workers, seed, at=3 if after_death else 0, flag=flag)


@pytest.mark.parametrize(
    ("after_death", "told"),
    [
        (False, "could not connect.*/dev/shm"),
        (True, "no exchange.*/dev/shm.*checkpoint in"),
    ],
    ids=["start", "regrouping"],
)
@pytest.mark.nightly
def test_a_run_stops_if_nccl_cannot_connect_neighbours(tmp_path, after_death, told):
    changes = {
        "workers": 3,
        "steps": 40,
        "algorithm": {"name": "gossip_pga", "period": 4},
        "on_worker_failure": "shrink",
        "task.name": f"{__name__}:without_links",
        "task.after_death": after_death,
        "task.flag": f"{tmp_path}/killed",
    }
    with pytest.raises(WorkerError, match=f"(?s){told}"):
        decentral.run(load(ON_GPUS, changes), out=tmp_path / "run")


def without_kernels(workers, seed):
    def fail(module, inputs):
        if torch.cuda.is_available():  # only on workers
            raise RuntimeError("CUDA error: no kernel image is available for execution")

    task = bucketed_task.task(workers, seed)
    task.model.register_forward_pre_hook(fail)
    return task


@pytest.mark.nightly
def test_a_build_for_other_gpus_is_not_tried_again():
    with pytest.raises(WorkerError, match=r"no kernel image.*Turing") as raised:
        decentral.run(load(ON_GPUS, {"task.name": f"{__name__}:without_kernels"}))
    assert str(raised.value).count("no kernel image") == 1


KILL = "a killed worker, then a resume"


@pytest.mark.nightly
def test_the_doctor_passes(monkeypatch):
    monkeypatch.setattr("decentral.cli.tools.doctor.gpus.TIMED_SIZE", {True: (64, 8)})
    checks = GpuChecks(RayConfig())
    assert checks.describe()["workers"] == "4, over nccl"
    rows = [checks.run(name, 200) for name in checks.checks]
    print(*rows, sep="\n")
    others = {row.check: row.details for row in rows if row.status != "passed"}
    assert others == {"the simulator with CUDA graphs": "no model has used a CUDA graph"}


def wrong_on_gpus(workers, seed, body: str):
    """The CNN fails on a GPU, and the class weights are ignored there."""

    def fail(module, inputs):
        if inputs[0].is_cuda:
            raise RuntimeError("no kernel at 10.1.2.3")

    def loss(output, target):
        weight = None if output.is_cuda else task.loss.weight
        return nn.functional.cross_entropy(output, target, weight)

    task = gpu_simulator.task(workers, seed, body)
    if body == "CNN":
        task.model.register_forward_pre_hook(fail)
    return decentral.Task(task.model, loss, task.train, task.test)


def compare_wrong_task(process, cuda_graph):
    gpu_simulator.CONFIG["task"]["name"] = f"{__name__}:wrong_on_gpus"
    return gpu_simulator.compare_with_cpu(process, cuda_graph)


@pytest.mark.nightly
def test_the_doctor_names_the_models_that_the_simulator_gets_wrong_on_a_gpu(monkeypatch):
    monkeypatch.setattr("decentral.cli.tools.doctor.gpus.compare_with_cpu", compare_wrong_task)
    row = GpuChecks(RayConfig()).run("the simulator on a GPU", 200)
    print(row)
    assert row.status == "failed"
    assert re.search(r"CNN failed .*no kernel at \(hidden\).*weighted loss \de-01", row.details)


def trusting_aborted_groups(workers, seed, kill_at: int):
    if torch.cuda.is_available():  # only on workers
        wait_for = transport._wait_for
        transport._wait_for = lambda works, timeout: wait_for(works, timeout) and None
        transport.is_aborted = lambda group: False
        transport.Transport.confirm = lambda self, peers: None
    return gpu_task.task(workers, seed, kill_at=kill_at)


@pytest.mark.nightly
def test_the_doctor_notices_if_workers_use_an_aborted_exchange(monkeypatch):
    monkeypatch.setitem(DOCTOR["task"], "name", f"{__name__}:trusting_aborted_groups")
    row = GpuChecks(RayConfig()).run(KILL, 200)
    assert row.status == "failed"
    assert "a weight has moved" in row.details
