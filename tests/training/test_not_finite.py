"""A worker that computes nonsense does not spoil the others, and trains on with them."""

import logging
import math
from dataclasses import replace
from datetime import timedelta

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral import UserError
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.core.events import consecutive_groups
from decentral.core.mixing import Mixing
from decentral.core.segment import Segment
from decentral.core.stacked import StackedComm
from decentral.network.agreement import default_store
from decentral.network.peer import PeerComm
from decentral.network.tcp.groups import open_group, open_groups
from decentral.network.transport import Transport
from tests.helpers.harness import Quadratic, replica_of, ring, run
from tests.helpers.processes import run_on_ranks

BAD, STEPS = 2, range(40, 50)  # the worker whose gradient is NaN, and when
METHODS = {
    "parallel_sgd": {},
    "local_sgd": {"period": 4},
    "hierarchical_sgd": {"period": 8, "group_period": 2, "groups": 2},
    "slowmo": {"period": 4},
    "diloco": {"period": 4},
    "streaming_diloco": {"period": 6, "fragments": 3, "delay": 1},
    "streaming_diloco with few bits": {"period": 6, "fragments": 3, "wire": {"name": "int4"}},
    "sparseloco": {"period": 6, "density": 0.5},
    "gossip_sgd": {},
    "gossip_pga": {"period": 4},
}


class Broken(Quadratic):
    """The gradient of one worker is NaN for some steps."""

    def __call__(self, step):
        super().__call__(step)
        if step in STEPS:
            self.value[BAD] = math.nan
        return self.losses(step)


@pytest.mark.parametrize("name", METHODS)
def test_all_workers_end_where_they_would_without_the_fault(name, caplog):
    method = PRESETS[name.partition(" ")[0]](**METHODS[name])
    topology = ring() if method.needs_topology else None
    usual, broken = Quadratic(), Broken()
    for problem in (usual, broken):
        run(method, problem, 400, topology, momentum=0.5)
    torch.testing.assert_close(broken.parameters, usual.parameters, rtol=0, atol=1e-6)
    warnings = [r.message for r in caplog.records if r.levelno == logging.WARNING]
    assert len(warnings) == 1
    assert f"Worker {BAD} is not finite after step 4" in warnings[0]


def test_a_run_whose_workers_all_diverge_stays_so():
    problem = Quadratic()
    problem.a *= 1e3  # the steps are far too long
    run(PRESETS["local_sgd"](period=4), problem, 400)
    assert not problem.parameters.isfinite().any()


def test_averages_skip_non_finite_values():
    """By hand: a path of three workers with the weights 2/3 1/3 0, 1/3 1/3 1/3, 0 1/3 2/3."""
    nan, inf = math.nan, math.inf
    x = torch.tensor([[1.0, 2, nan], [4, nan, nan], [inf, 8, nan]], dtype=torch.float64)
    comm = StackedComm(3, Mixing(topologies.build(3, "path"), masks_non_finite=True), torch.float64)
    mixed = comm.mix(x, 0)
    # Worker 1 keeps the weight of worker 2's first number. Worker 2 has none, and takes worker 1's.
    by_hand = [[2 / 3 + 4 / 3, 2], [1 / 3 + 8 / 3, 5], [4, 8]]
    torch.testing.assert_close(mixed[:, :2], torch.tensor(by_hand, dtype=torch.float64))
    assert mixed[:, 2].isnan().all()
    assert comm.masked.tolist() == [False, True, True]
    rows = torch.tensor([[1.0, 2], [nan, 5], [3, 6]], dtype=torch.float64)
    assert comm.mean(rows, 0).tolist() == [[2, 4]]
    assert comm.left_out.tolist() == [False, True, False]


def messages(n):
    """Return n messages. Worker 1 has one infinity, and worker 2 only NaN."""
    x = torch.arange(12.0 * n, dtype=torch.float64).view(n, 12).sin()
    x[1, 5], x[2] = math.inf, math.nan
    return x


def on_peer(rank, n):
    store, groups = default_store(), consecutive_groups(n, 2)
    everyone, own = open_groups(store, rank, n, groups, timedelta(seconds=60))
    mixing = Mixing(topologies.build(n, "ring"), masks_non_finite=True)
    return averages(PeerComm(mixing, Transport(everyone), own), messages(n)[rank])


def averages(comm, x):
    changed = x.clone()
    finish = comm.start_mix_(changed, 1)
    moved = changed + 1
    finish(moved)
    found = [comm.mix(x, 0), moved, comm.mean(x, 2), comm.start_mean(x, 3, of_group=True)()]
    none = torch.zeros(x.shape[:-1], dtype=torch.bool)
    known = [(none if t is None else t).numpy() for t in (comm.left_out, comm.masked)]
    return [t.expand_as(x).numpy() for t in found], known, comm.not_finite


def on_masks(rank, n):
    group = open_group(default_store(), rank, n, timedelta(seconds=60))
    return with_mask(
        PeerComm(Mixing(topologies.build(n, "ring"), masks_non_finite=True), Transport(group))
    )


def with_mask(comm, workers=()):
    """Averages of a buffer that has infinity on all workers."""
    mask = torch.tensor([1.0, -math.inf], dtype=torch.float64).expand(*workers, 2).clone()
    means = comm.mix(mask, 0), comm.mean(mask, 1), comm.mean_of_others(mask, torch.tensor(False))
    assert comm.left_out is comm.masked is None
    return [t.reshape(-1, 2)[0].tolist() for t in means[: 2 if workers else 3]]


@pytest.mark.slow
def test_infinity_that_all_workers_have_stays():
    n, expected = 3, [1, -math.inf]
    assert run_on_ranks(n, on_masks, n) == [[expected] * 3] * n
    mixing = Mixing(topologies.build(n, "ring"), masks_non_finite=True)
    assert with_mask(StackedComm(n, mixing, torch.float64), (n,)) == [expected] * 2


@pytest.mark.slow
def test_processes_and_the_simulator_leave_out_the_same():
    n = 5
    comm = StackedComm(
        n,
        Mixing(topologies.build(n, "ring"), masks_non_finite=True),
        torch.float64,
        groups=consecutive_groups(n, 2),
    )
    found, known, places = averages(comm, messages(n))
    for rank, (own, own_known, own_places) in enumerate(run_on_ranks(n, on_peer, n)):
        for mine, all_of_them in zip(own, found, strict=True):
            np.testing.assert_allclose(mine, all_of_them[rank], atol=1e-14)
        assert [bool(k) for k in own_known] == [bool(k[rank]) for k in known]
        assert own_places == {r: place for r, place in places.items() if r == rank}


def train(rank, method, options, fault=None, folder=None):
    """A regression in a loop of one's own, in which the last worker is broken for ten steps."""
    torch.manual_seed(0)
    model = nn.Linear(8, 1).double()
    task = torch.randn(8, 1, dtype=torch.float64)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    optimizer = decentral.wrap(model, optimizer, method, topology="ring", **options)
    draws = torch.Generator().manual_seed(rank)
    for step in range(300):
        inputs = torch.randn(32, 8, generator=draws, dtype=torch.float64)
        loss = (model(inputs) - inputs @ task).square().mean()
        optimizer.zero_grad()
        loss.backward()
        if fault is not None and rank == 3 and 100 <= step < 110:
            with torch.no_grad():
                model.weight *= fault
        optimizer.step()
        if folder is not None and step == 105:
            decentral.save(folder, model, optimizer).result()
            assert all(p.isfinite().all() for p in model.parameters())
    with optimizer.averaged():
        return (model.weight.detach().T - task).norm().item()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("local_sgd", {"period": 8}),
        ("diloco", {"period": 10}),
        ("streaming_diloco", {"period": 12, "fragments": 2, "delay": 2}),
        ("gossip_pga", {"period": 8}),
        ("local_sgd", {"period": 8, "bits": 8}),
    ],
)
@pytest.mark.nightly
def test_a_loop_of_ones_own_survives_a_bad_worker(method, options, tmp_path):
    clips = {"clip_changes": 3.0}
    usual = max(run_on_ranks(4, train, method, options))
    for rest in ((options, math.nan, tmp_path / "folder"), (options | clips, 1e6)):
        assert max(run_on_ranks(4, train, method, *rest)) < max(0.02, 1.5 * usual)


def test_large_changes_are_scaled_to_the_median():
    """By hand: the first tensor of worker 3 has changed by 50, others by 1, 2 and 5."""
    problem = Quadratic(4)
    problem.a[:], problem.parameters[:] = 0, 0
    method = replace(PRESETS["local_sgd"](period=1), clip_changes=2.0)
    replica = replica_of(method, problem)
    replica.x.copy_(torch.tensor([[1.0, 0, 1], [0, 2, 1], [5, 0, 1], [-30, 40, 1]]))
    replica.run_steps(Segment(0, 1, method.between, True, record=False))
    # The median of an even number is the lower one of both: 2. So 5 and 50 become 2.
    by_hand = torch.tensor([(1 + 0 + 2 - 1.2) / 4, (0 + 2 + 0 + 1.6) / 4, 1], dtype=torch.float64)
    torch.testing.assert_close(replica.x, by_hand.expand(4, 3))


def save_what_has_diverged(rank, folder):
    model = nn.Linear(2, 1)
    optimizer = decentral.wrap(
        model, torch.optim.SGD(model.parameters(), 1.0), "local_sgd", period=5
    )
    decentral.save(folder, model, optimizer).result()
    with torch.no_grad():
        model.weight.fill_(math.nan)
    with pytest.raises(UserError, match="not finite after 0 steps"):
        decentral.save(folder, model, optimizer)
    decentral.load(folder, model, optimizer)
    assert model.weight.isfinite().all()


@pytest.mark.slow
def test_a_model_that_has_diverged_replaces_no_checkpoint(tmp_path):
    run_on_ranks(2, save_what_has_diverged, tmp_path / "checkpoint")
