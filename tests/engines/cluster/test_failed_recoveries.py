"""Workers on gloo that can reconnect, but whose exchanges keep failing."""

from itertools import count

import pytest
import torch

import decentral
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.errors import WorkerError
from decentral.network.rendezvous.rendezvous_server import MAX_FAILED_RECOVERIES
from decentral.network.transport import Transport, TransportError
from decentral.records.storage import Storage

ERROR = "No buffer space available"
WIDTH, STEPS = 301, 24
LOCAL_SGD = {"algorithm": {"name": "local_sgd", "period": 4}, "topology": None}


def break_exchanges(method, every=1):
    """Make one in `every` calls of a method of `Transport` fail, if it sends a model."""
    start = getattr(Transport, method)
    calls = count()

    def failing(transport, message, *arguments, **options):
        if message.numel() >= WIDTH and next(calls) % every == 0:
            raise TransportError(None, ERROR)
        return start(transport, message, *arguments, **options)

    setattr(Transport, method, failing)


def task(workers, seed, method: str, every: int):
    if torch.distributed.is_initialized():  # only on workers
        break_exchanges(method, every)
    x = torch.randn(96, WIDTH, generator=torch.Generator().manual_seed(0))
    return decentral.Task(torch.nn.Linear(WIDTH, 1), torch.nn.functional.mse_loss, (x, x[:, :1]))


def config(method="start_exchange", every=1):
    return {
        "engine": "ray",
        "workers": 3,
        "steps": STEPS,
        "task": {"name": f"{__name__}:task", "batch_size": 4, "method": method, "every": every},
        "optimizer": {"name": "sgd", "lr": 0.001},
        "algorithm": "gossip_sgd",
        "topology": "ring",
        "network": {"compute_ms": 1},
        "record": {"every": 1},
        "ray": {"ahead_s": 0},
    }


@pytest.mark.parametrize(
    "keys",
    [config(), config("start_sum") | LOCAL_SGD | {"record": {"every": STEPS}}],
    ids=["gossip", "mean"],
)
@pytest.mark.nightly_except("gossip")
def test_a_run_saves_and_stops_if_no_exchange_succeeds(cluster, tmp_path, keys):
    with pytest.raises(WorkerError, match=f"no exchange.*{ERROR}"):
        decentral.run(keys, out=tmp_path)
    assert 0 < Checkpoints(Storage(tmp_path / "checkpoints")).newest().step < STEPS


@pytest.mark.nightly
def test_a_run_continues_if_exchanges_succeed_between_failures(cluster):
    summary = decentral.run(config(every=3)).summary
    assert summary["status"] == "done"
    assert len(summary["failures"]) > MAX_FAILED_RECOVERIES


@pytest.mark.nightly
def test_a_collective_that_always_fails_is_not_repeated_for_ever(cluster, tmp_path):
    with pytest.raises(WorkerError, match=ERROR):
        decentral.run(config("start_sum") | {"record": {"every": STEPS}}, out=tmp_path)


def loop(worker):
    break_exchanges("start_exchange")
    model = torch.nn.Linear(WIDTH, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.001)
    optimizer = decentral.wrap(model, optimizer, "gossip_sgd", topology="ring")
    for _, batch in worker.steps(lambda number: torch.ones(WIDTH) * number, 60):
        optimizer.zero_grad()
        model(batch).sum().backward()
        optimizer.step()


@pytest.mark.nightly
def test_a_launched_loop_saves_and_stops_if_no_exchange_succeeds(cluster, tmp_path):
    with pytest.raises(WorkerError, match=f"no exchange.*{ERROR}.*last checkpoint"):
        decentral.launch(loop, workers=3, out=tmp_path)
