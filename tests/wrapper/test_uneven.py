"""Workers that do not do the same get an error, and in `join` they may have unequal data."""

from contextlib import nullcontext
from itertools import pairwise

import pytest
import torch
import torch.distributed as dist

import decentral
from decentral import topology as topologies
from decentral.errors import UserError
from decentral.network import transport
from decentral.network.headers import Header
from decentral.network.tcp.groups import sends_from_host
from decentral.wrapper.core import replica_groups
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

LR, BATCHES = 0.1, (3, 5, 8)  # of each worker in an epoch
METHODS = {
    "local_sgd": {"period": 4},
    "diloco": {"period": 4},
    "slowmo": {"period": 4},
    "gossip_pga": {"period": 4, "topology": "path"},
    "gossip_sgd": {"topology": "path"},
    "streaming_diloco": {"period": 4, "fragments": 2, "delay": 1},
    "gossip_aga": {"initial_period": 2, "warmup": 3, "topology": "path"},
    "qsr": {"base_period": 2, "alpha": 0.2},
    "post_local_sgd": {"period": 4, "start": 2, "bits": 2, "overlap": True},
}


def start(method, **options):
    """A model with the one weight w, whose loss is (w - target)^2 / 2, and its optimizer."""
    model = torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    return model, decentral.wrap(model, optimizer, method, timeout_s=10, **options)


def train(model, optimizer, target):
    optimizer.zero_grad()
    loss = (model.weight - target).square().sum() / 2
    loss.backward()
    optimizer.step(loss=loss)


def train_unevenly(rank, method, folder):
    """Steps and mean after each of four epochs; and those of a run that resumes after two."""
    ends = []
    for first in (0, 2):
        model, optimizer = start(method, **METHODS[method])
        if first:
            decentral.load(folder, model, optimizer)
        for epoch in range(first, 4):
            with optimizer.join():
                for batch in range(BATCHES[rank]):
                    train(model, optimizer, float(rank + batch))
            with optimizer.averaged():
                mean = model.weight.item()
            ends.append((epoch, optimizer.steps, mean))
            if epoch == 1:
                decentral.save(folder, model, optimizer).result()
    return ends


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.nightly_except("gossip_pga", "streaming_diloco")
def test_workers_with_unequal_data_have_one_mean_and_resume_exactly(method, tmp_path):
    seen = run_on_ranks(3, train_unevenly, method, str(tmp_path / "saved"))
    assert seen[0] == seen[1] == seen[2]
    assert [steps for _, steps, _ in seen[0][:4]] == [8, 16, 24, 32]
    assert seen[0][2:4] == seen[0][4:]


@pytest.mark.parametrize("method", ["local_sgd", "gossip_pga"])
def test_a_worker_without_a_batch_only_averages(method, tmp_path):
    W = topologies.build(3, "path").matrix(0).toarray() if method == "gossip_pga" else None
    W = torch.eye(3, dtype=torch.float64) if W is None else torch.from_numpy(W)
    x = torch.ones(3, dtype=torch.float64)
    for step in range(8):
        for rank, batches in enumerate(BATCHES):
            if step < batches:
                x[rank] -= LR * (x[rank] - (rank + step))
        x = x.mean().expand(3).clone() if step % 4 == 3 else W @ x
    seen = run_on_ranks(3, train_unevenly, method, str(tmp_path / "saved"))
    assert seen[0][0][2] == pytest.approx(float(x.mean()), rel=1e-14)


def decay_in_each_batch(rank):
    """How far apart the models are right after a global average."""
    model, optimizer = start("slowmo", period=4)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    for _ in range(2):
        with optimizer.join():
            for batch in range(BATCHES[rank]):
                train(model, optimizer, float(rank + batch))
                scheduler.step()
    return optimizer.consensus_distance()


def test_workers_with_unequal_data_use_one_learning_rate_for_an_outer_step():
    assert run_on_ranks(3, decay_in_each_batch) == pytest.approx([0.0] * 3, abs=1e-15)


def evaluate_on_the_first(rank, model, optimizer):
    for _ in range(8):
        train(model, optimizer, rank)
        with optimizer.averaged() if rank == 0 else nullcontext():
            pass


def train_on_unequal_data(rank, model, optimizer):
    for batch in range(6 + rank):
        train(model, optimizer, rank + batch)
    optimizer.average()


def join_on_the_first(rank, model, optimizer):
    with optimizer.join() if rank == 0 else nullcontext():
        for batch in range(6):
            train(model, optimizer, rank + batch)


def save_on_the_first(rank, model, optimizer):
    train(model, optimizer, rank)
    if rank == 0:
        decentral.save("never written", model, optimizer)
    for batch in range(6):
        train(model, optimizer, rank + batch)


def evaluate_in_join(rank, model, optimizer):
    with optimizer.join():
        for batch in range(5 + 2 * rank):
            train(model, optimizer, rank + batch)
            if batch == 5:
                with optimizer.averaged():
                    pass


def unfreeze_on_the_first(rank, model, optimizer):
    train(model, optimizer, rank)
    if rank == 0:
        model.scale = torch.nn.Parameter(torch.ones(1, dtype=torch.float64))
        optimizer.add_param_group({"params": [model.scale]})
    for batch in range(6):
        train(model, optimizer, rank + batch)


MISTAKES = {  # what each worker is told of the two
    evaluate_on_the_first: ("averages the model, by averaged", "takes its next step"),
    train_on_unequal_data: ("averages the model, by averaged", "after 6 steps"),
    join_on_the_first: ("is in `with optimizer.join", "takes its next step"),
    save_on_the_first: ("calls save()", "takes its next step"),
    evaluate_in_join: ("is in `with optimizer.join", "and the like after the block"),
    unfreeze_on_the_first: ("freezes, unfreezes or adds", "takes its next step"),
}


def make(rank, mistake, method):
    """What this worker is told of the mistake."""
    model, optimizer = start(method, **METHODS[method])
    try:
        mistake(rank, model, optimizer)
    except UserError as error:
        told = str(error)
    else:
        told = None
    dist.distributed_c10d._get_default_store().set(f"told {rank}", "")  # before a connection closes
    dist.distributed_c10d._get_default_store().wait(["told 0", "told 1"])
    return told


@pytest.mark.parametrize("method", ["local_sgd", "gossip_pga", "streaming_diloco"])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_workers_that_do_not_do_the_same_are_told_both_sides(mistake, method):
    for told in run_on_ranks(2, make, mistake, method):
        assert told is not None
        assert all(side in told for side in MISTAKES[mistake]), told


def test_workers_that_train_other_parameters_are_told():
    own, other = Header(5, "step", parameters=1), Header(5, "step", parameters=2)
    own.compare(own.encode(), 3)
    with pytest.raises(
        UserError, match="after 5 steps worker 3 trains different ones than this worker"
    ):
        own.compare(other.encode(), 3)


def save_after_unequal_steps(rank, folder):
    model, optimizer = start("diloco", period=100)
    for batch in range([4, 4, 5][rank]):
        train(model, optimizer, rank + batch)
    with pytest.raises(UserError) as error:
        decentral.save(folder, model, optimizer)
    return str(error.value)


def test_workers_at_different_steps_cannot_save(tmp_path):
    for told in run_on_ranks(3, save_after_unequal_steps, str(tmp_path / "saved")):
        assert "after the same step" in told
        assert "4 on ranks 0, 1 but 5 on rank 2" in told
        assert "optimizer.join" in told
    assert not [*tmp_path.iterdir()]


def train_with_nccl_alone(rank, can_connect):
    """As on a group that sends nothing from host memory: then gloo has a group beside it."""
    replica_groups.sends_from_host = transport.sends_from_host = lambda group: False
    new_group = dist.new_group
    dist.new_group = new_group if can_connect else fail_to_connect
    try:
        if can_connect:
            return make(rank, evaluate_on_the_first, "local_sgd")
        model, optimizer = start("local_sgd", period=2)
        for batch in range(4):
            train(model, optimizer, rank + batch)
        return model.weight.item()
    finally:
        dist.new_group = new_group
        replica_groups.sends_from_host = transport.sends_from_host = sends_from_host


def fail_to_connect(*args, **options):
    raise RuntimeError("no interface")


def test_beside_nccl_gloo_tells_what_workers_do():
    for told in run_on_ranks(2, train_with_nccl_alone, True):
        assert "averages the model, by averaged" in told


def test_where_gloo_cannot_connect_workers_train_unchecked():
    first, second = run_on_ranks(2, train_with_nccl_alone, False)
    assert first == second


def refuse(rank):
    _, optimizer = start("gradient_tracking", topology="ring")
    with pytest.raises(UserError, match="needs a gradient of each worker"), optimizer.join():
        pass


def test_a_method_that_needs_all_gradients_refuses_unequal_data():
    run_on_ranks(2, refuse)


SKIPS = (), (0, 2, 7, 11), (5, 6, 7, 9)  # the bad batches of each worker
EVALUATIONS = 8, 11, 12  # after so many batches; 8 and 12 are at global averages


def skip_bad_batches(rank, method, backwards, folder):
    """The steps and the mean at each evaluation."""
    model, optimizer = start(method, **METHODS[method])
    seen = []
    for batch in range(12):
        model.zero_grad()
        for _ in range(backwards):
            loss = (model.weight - rank - batch).square().sum() / 2 / backwards
            loss.backward()
        if batch not in SKIPS[rank]:
            optimizer.step(loss=loss)
        if batch + 1 in EVALUATIONS:
            if batch == 10:
                decentral.save(folder, model, optimizer).result()
            with optimizer.averaged():
                seen.append((optimizer.steps, model.weight.item()))
    return seen


@pytest.mark.parametrize("backwards", [1, 2])
@pytest.mark.parametrize("method", ["local_sgd", "gossip_pga"])
def test_a_worker_that_skips_bad_batches_catches_up(method, backwards, tmp_path):
    W = torch.eye(3, dtype=torch.float64)
    if method == "gossip_pga":
        W = torch.from_numpy(topologies.build(3, "path").matrix(0).toarray())
    x = torch.ones(3, dtype=torch.float64)
    expected = []
    for first, stop in pairwise((0, *EVALUATIONS)):
        good = [[batch for batch in range(first, stop) if batch not in bad] for bad in SKIPS]
        for step in range(first, stop):
            for rank, batches in enumerate(good):
                if batches:
                    x[rank] -= LR * (x[rank] - rank - batches.pop(0))
            x = x.mean().expand(3).clone() if step % 4 == 3 else W @ x
        expected.append((stop, pytest.approx(float(x.mean()), rel=1e-14)))
    seen = run_on_ranks(3, skip_bad_batches, method, backwards, str(tmp_path / "saved"))
    assert seen == [expected] * 3


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.nightly_except("diloco", "streaming_diloco", "post_local_sgd")
def test_workers_that_skip_bad_batches_have_one_mean(method, tmp_path):
    seen = run_on_ranks(3, skip_bad_batches, method, 1, str(tmp_path / "saved"))
    assert seen[0] == seen[1] == seen[2]
    assert tuple(steps for steps, _ in seen[0]) == EVALUATIONS


def pass_without_steps(rank, ranks, method):
    """The mean after 8 steps, if `ranks` discard every third batch and draw another."""
    model, optimizer = start(method, **METHODS[method])
    passes = 0
    while optimizer.steps < 8:
        passes += 1
        if rank in ranks and passes % 3 == 0:
            optimizer.zero_grad()
            model.weight.sum().backward()
            continue
        train(model, optimizer, rank + optimizer.steps)
        if optimizer.steps % 3 == 0:
            optimizer.consensus_distance()
    optimizer.average()
    return optimizer.steps, model.weight.item()


@pytest.mark.parametrize("method", ["local_sgd", "gossip_pga"])
def test_retries_and_skips_of_all_workers_add_no_steps(method):
    expected = run_on_ranks(3, pass_without_steps, (), method)
    for ranks in (1,), (0, 1, 2):
        assert run_on_ranks(3, pass_without_steps, ranks, method) == expected


def unfreeze_after_a_skip(rank):
    model, optimizer = start("gossip_pga", **METHODS["gossip_pga"])
    for batch in range(8):
        if batch == 4:
            model.scale = torch.nn.Parameter(torch.ones(1, dtype=torch.float64))
            optimizer.add_param_group({"params": [model.scale]})
        optimizer.zero_grad()
        (model.weight - rank).square().sum().backward()
        if (rank, batch) not in ((1, 2), (0, 6)):
            optimizer.step()
    optimizer.average()
    return optimizer.steps


def test_a_worker_catches_up_before_the_trained_parameters_change():
    assert run_on_ranks(2, unfreeze_after_a_skip) == [8, 8]


def skip_with_scaler(rank):
    """One worker skips the fourth batch, in which the other has an overflow."""
    model, optimizer = start("local_sgd", period=4)
    scaler = torch.amp.GradScaler("cpu")
    for batch in range(4):
        optimizer.zero_grad()
        scaler.scale(model.weight.sum() * (torch.inf if batch == 3 else 1 + rank)).backward()
        if (rank, batch) != (1, 3):
            scaler.step(optimizer)
            scaler.update()
    optimizer.average()
    return optimizer.steps, model.weight.item()


def test_a_worker_does_not_catch_up_with_a_step_that_a_scaler_cancels():
    assert run_on_ranks(2, skip_with_scaler) == [(3, pytest.approx(1 - 3 * 1.5 * LR))] * 2


def accumulate_and_evaluate_on_the_first(rank, model, optimizer):
    for batch in range(8):
        for _ in range(1 + batch % 2):
            (model.weight - rank).square().sum().backward()
        optimizer.step()
        if (rank, batch) == (0, 1):
            with optimizer.averaged():
                pass


@pytest.mark.parametrize("method", ["local_sgd", "gossip_pga"])
def test_a_worker_with_spare_passes_cannot_evaluate_alone(method):
    for told in run_on_ranks(2, make, accumulate_and_evaluate_on_the_first, method):
        assert "averages the model, by averaged" in told
