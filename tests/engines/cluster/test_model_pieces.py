"""The driver fetches the averaged model in pieces, into one copy of the module."""

import pickle
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.cluster import model_pieces
from decentral.engines.cluster.calls import evaluating
from decentral.engines.cluster.pieces import blocks_of
from decentral.engines.cluster.shared_evaluation import SharedEvaluation
from decentral.engines.cluster.worker_evaluation import Mean, WorkerEvaluation
from decentral.engines.cluster.worker_parts import build_model
from decentral.engines.experiment import build
from decentral.inspection.snapshot import Snapshot
from decentral.tasks.batches.nests import tensors_in
from decentral.training.model.flat_model import local
from tests.helpers.peak_bytes import PeakBytes
from tests.helpers.processes import run_on_ranks

PIECE_BYTES = 1000


class Mixed(nn.Module):
    """Has every kind of state. Its tensors are larger than a piece."""

    def __init__(self, base_dtype):
        super().__init__()
        self.base = nn.Linear(150, 201, dtype=base_dtype).requires_grad_(False)
        self.average = nn.Linear(31, 33).requires_grad_(False)
        self.first, self.second = nn.Linear(61, 61), nn.Linear(61, 61)
        self.second.weight = self.first.weight
        self.convolution = nn.Conv2d(3, 11, 5)
        self.norm = nn.BatchNorm1d(7)
        self.register_buffer("table", torch.arange(300))
        self.seen = [0]

    def get_extra_state(self):
        return {"seen": self.seen}

    def set_extra_state(self, state):
        self.seen = state["seen"]


def task(workers, seed, base_dtype: str = "float32"):
    x = torch.zeros(8, 1)
    return decentral.Task(Mixed(getattr(torch, base_dtype)), nn.functional.mse_loss, (x, x))


CONFIG = {
    "workers": 2,
    "steps": 2,
    "task": {"name": task, "batch_size": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": "parallel_sgd",
}


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(model_pieces, "PIECE_BYTES", PIECE_BYTES)


def trained(experiment, change, processes=1, local_rank=0):
    """Return a worker that holds a mean, and whose state has changed by the number `change`."""
    model = build_model(experiment, experiment.module_for_user(), "cpu", processes)
    module: Any = model.module
    local(module.average.weight).add_(change)
    module.table[-1] = change
    module.norm.num_batches_tracked += change
    module.seen = [change]
    evaluation = WorkerEvaluation(experiment, 0, model, Snapshot(), local_rank)
    evaluation.hold(Mean(model.x + change, model.b + change, {}))
    return SimpleNamespace(
        model=model,
        evaluation=evaluation,
        replica=SimpleNamespace(counters=model.counters()),
        local_rank=local_rank,
        computes_results=local_rank == 0 or model.has_collective_passes,
    )


def expected_state(experiment, change):
    module = experiment.module_for_user()
    with torch.no_grad():
        changed = [p for p in module.parameters() if p.requires_grad]
        for tensor in *changed, module.average.weight, *module.norm.buffers():
            tensor += change
        module.table[-1] = change
    module.seen = [change]
    return module.state_dict()


class Driver:
    """Fetches the model from `workers`. `after_piece` gets the number of pieces so far."""

    def __init__(self, experiment, workers, after_piece=lambda count: None):
        self.workers = workers
        self.sizes = []  # the bytes of the tensors in each piece
        self._after_piece = after_piece
        self._experiment = experiment
        self._engine = SharedEvaluation(
            experiment, self._call, lambda: dict.fromkeys(workers, ""), lambda *_: []
        )

    def fetch(self) -> Any:
        module = self._experiment.module_for_user()
        module.load_state_dict(self._engine.average_model(module))
        return module

    def _call(self, method, *arguments, only=None) -> Any:
        if method is evaluating.average:
            return {number: [{}] for number in self.workers}
        piece = pickle.loads(pickle.dumps(method(self.workers[only], *arguments)))
        self.sizes.append(sum(tensor.nbytes for tensor in tensors_in(piece)))
        self._after_piece(len(self.sizes))
        return {only: [piece]} if only in self.workers else {}


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.parametrize("shape", [(), (0, 3), (1001,), (7, 50), (3, 2, 700), (1, 9, 11, 13)])
def test_blocks_cover_a_tensor_that_is_not_contiguous(shape):
    tensor = torch.rand(shape[::-1]).permute([*range(len(shape))][::-1])
    blocks = [*blocks_of("name", tensor, PIECE_BYTES)]
    assert max(block.values.untyped_storage().nbytes() for block in blocks) <= PIECE_BYTES
    assert_equal(torch.cat([block.values.flatten() for block in blocks]), tensor.flatten())
    for block in blocks:
        assert_equal(block.values, tensor[block.position])


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize(
    "more",
    [{}, {"dtype": "bfloat16"}, {"task.base_dtype": "bfloat16", "gradient.autocast": "bfloat16"}],
    ids=["float32", "bfloat16", "low-precision base"],
)
def test_only_what_has_changed_arrives_in_one_copy_of_the_module(more):
    experiment = build(load(CONFIG, more))
    initial = pickle.dumps(experiment.task.model.state_dict())
    driver = Driver(experiment, {0: trained(experiment, 1)})
    with PeakBytes() as memory:
        module = driver.fetch()
    assert_equal(module.state_dict(), expected_state(experiment, 1))
    assert_equal(experiment.task.model.state_dict(), pickle.loads(initial))
    assert module.second.weight is module.first.weight
    assert max(driver.sizes) <= PIECE_BYTES
    changed = [p for p in module.parameters() if p.requires_grad]
    changed += [module.average.weight, *module.norm.buffers(), module.table[250:]]
    assert sum(driver.sizes) == sum(tensor.nbytes for tensor in changed)
    if not more:  # a cast needs a temporary tensor
        assert memory.peak < 1.1 * sum(tensor.nbytes for tensor in module.parameters())


def test_a_small_model_needs_one_call():
    experiment = build(load(CONFIG))
    driver = Driver(experiment, {0: trained(experiment, 1)})
    assert_equal(driver.fetch().state_dict(), expected_state(experiment, 1))
    assert len(driver.sizes) == 1


@pytest.mark.usefixtures("small_pieces")
@pytest.mark.parametrize("dying", [0, 1], ids=["the sender", "another worker"])
def test_a_failure_between_two_pieces_does_not_mix_models(dying):
    """The second model has the initial frozen values, which the first pieces have overwritten."""
    experiment = build(load(CONFIG))
    workers = {0: trained(experiment, 1), 1: trained(experiment, 0)}

    def after_piece(count):
        if count == 10:
            del workers[dying]
            workers[1 - dying] = trained(experiment, 0)

    module = Driver(experiment, workers, after_piece).fetch()
    assert_equal(module.state_dict(), expected_state(experiment, 0))


def fetch_from_processes(rank, fsdp):
    experiment = build(load(CONFIG, {"engine": "ray", "ray.fsdp": fsdp}))
    worker: Any = trained(experiment, 1, processes=2, local_rank=rank)
    module = experiment.module_for_user()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(model_pieces, "PIECE_BYTES", PIECE_BYTES)
        received = model_pieces.ReceivedModel(module)
        known, is_last = received.checksums, [False]
        while not is_last[0]:
            piece = evaluating.model_for_driver(worker, known)
            assert (piece is None) == (rank == 1)
            if piece is not None:
                received.add(piece)
                is_last = [piece.is_last]
            torch.distributed.broadcast_object_list(is_last)
            known = None
    if rank == 0:
        module.load_state_dict(received.state)
        assert_equal(module.state_dict(), expected_state(experiment, 1))


@pytest.mark.slow
@pytest.mark.parametrize("fsdp", [True, False])
def test_the_first_of_several_processes_sends_the_whole_model(fsdp):
    run_on_ranks(2, fetch_from_processes, fsdp)
