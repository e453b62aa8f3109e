"""What a script does between two steps, while a message is in flight or an anchor is kept."""

import copy
import pickle
import subprocess
import sys
from itertools import product

import pytest
import torch
import torch.distributed as dist
from torch import nn

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow

PGA = {"algorithm": "gossip_pga", "topology": "ring", "period": 4}
BOTH = PGA | {"bits": 2, "overlap": True}
METHODS = PGA | {"bits": 2}, BOTH, {"algorithm": "diloco", "period": 4}


def network(seed=0):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(32, 32), nn.Linear(32, 32))


def wrapped(options, model=None, lr=1e-4):
    model = network() if model is None else model
    return model, decentral.wrap(model, torch.optim.SGD(model.parameters(), lr), **options)


def train(model, optimizer, steps, between=lambda: None, step=None):
    for _ in range(steps):
        torch.manual_seed(10 * optimizer.steps + dist.get_rank())
        optimizer.zero_grad()
        (model(torch.randn(8, 32)) - dist.get_rank()).square().mean().backward()
        (step or optimizer.step)()
        between()
    return weights(model)


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


WAYS = (
    lambda model, best: model.load_state_dict(best.state_dict()),
    lambda model, best: [
        a.load_state_dict(b.state_dict()) for a, b in zip(model, best, strict=True)
    ],
    lambda model, best: nn.utils.vector_to_parameters(weights(best), model.parameters()),
)


def replacing(rank):
    best = network(1)
    for options in METHODS:
        for at, way in enumerate([*WAYS, WAYS[2]], 4):  # at each step of a period
            ddp, optimizer = wrapped(options, nn.parallel.DistributedDataParallel(network()))
            train(ddp, optimizer, at)
            way(ddp.module, best)
            for _ in range(12):
                assert train(ddp, optimizer, 1).dist(weights(best)) < 0.01, (options, at)
            optimizer.average()
    model, optimizer = wrapped({"algorithm": "local_sgd", "period": 4, "bits": 2})
    train(model, optimizer, 5)
    if rank == 1:
        WAYS[2](model, best)
    assert train(model, optimizer, 3).dist(weights(network()).lerp(weights(best), 1 / 3)) < 0.01


def test_replaced_weights_become_the_new_anchor():
    run_on_ranks(3, replacing)


def resuming(rank):
    for options in METHODS:
        first, second = wrapped(options), wrapped(options)
        train(*first, 5)
        WAYS[0](first[0], network(1))
        train(*first, 1)
        states = [copy.deepcopy(each.state_dict()) for each in first]
        expected = train(*first, 9)
        for index in 1, 0:
            second[index].load_state_dict(states[index])
        assert train(*second, 9).equal(expected)


def test_a_resume_is_exact_if_the_optimizer_is_loaded_first_and_after_a_replacement():
    run_on_ranks(3, resuming)


PRUNING = (
    *METHODS[:2],
    {"algorithm": "local_sgd", "period": 2, "bits": 4},
    {"algorithm": "parallel_sgd", "bits": 4},
    PGA | {"bits": 2, "ddp_recipe": True, "ddp_warmup": 3},
)


def prune(weight, masks_gradient):
    mask = torch.ones_like(weight)
    mask[:, ::2] = 0
    weight.data.mul_(mask)
    if masks_gradient:
        weight.register_hook(lambda gradient: gradient * mask)


def pruning(rank):
    for options, start in product(PRUNING, (0, 5)):
        model, optimizer = wrapped(options, lr=0.01)
        train(model, optimizer, start)
        prune(model[0].weight, masks_gradient=True)
        prune(model[1].weight, masks_gradient=False)
        before = model[0].weight.detach().clone()
        train(model, optimizer, 9)
        for finish in lambda: None, optimizer.average:
            finish()
            assert (model[0].weight == 0).equal(before == 0), (options, start)
            assert model[1].weight.all()


def test_masked_gradients_keep_pruned_weights_at_zero_with_bits():
    run_on_ranks(3, pruning)


def pruning_more(rank):
    model, optimizer = wrapped(METHODS[0], lr=0.01)
    weight, mask = model[0].weight, torch.ones(32, 32)
    weight.register_hook(lambda gradient: gradient * mask)
    for columns in slice(0, 8), slice(8, 10):
        mask[:, columns] = 0
        weight.data.mul_(mask)
        train(model, optimizer, 4)
        assert (weight == 0).equal(mask == 0)


def test_weights_that_are_pruned_a_few_at_a_time_stay_zero():
    run_on_ranks(2, pruning_more)


def training_one_head(rank):
    heads = network()
    for head in heads:
        prune(head.weight, masks_gradient=False)
    _, optimizer = wrapped({"algorithm": "local_sgd", "period": 1, "bits": 8}, heads, lr=0.01)
    train(heads[rank], optimizer, 2)
    return weights(heads)


def test_a_sparse_matrix_that_only_another_worker_trains_is_no_mask():
    first, second = run_on_ranks(2, training_one_head)
    assert first.equal(second)


def masking_on_one_worker(rank):
    model, optimizer = wrapped({"algorithm": "parallel_sgd", "bits": 4}, lr=0.01)
    prune(model[0].weight, masks_gradient=rank == 0)
    return train(model, optimizer, 2)


def test_weights_that_any_worker_trains_leave_zero_on_all():
    first, second = run_on_ranks(2, masking_on_one_worker)
    assert first.all()
    assert first.equal(second)


WITH_STATE = (
    {"algorithm": "scaffold", "period": 4},
    {"algorithm": "gradient_tracking", "topology": "ring"},
    {"algorithm": "streaming_diloco", "period": 4, "fragments": 2, "delay": 1},
)


def refused(rank):
    for options in WITH_STATE:
        for way in WAYS:
            model, optimizer = wrapped(options)
            train(model, optimizer, 2)
            way(model, network(1))
            with pytest.raises(decentral.UserError, match="restart"):
                train(model, optimizer, 1)
            optimizer.restart()
            assert train(model, optimizer, 9).dist(weights(network(1))) < 0.01


@pytest.mark.nightly
def test_a_method_with_a_state_needs_a_restart_after_weights_are_replaced():
    run_on_ranks(3, refused)


def voting(rank):
    options = WITH_STATE[2] | {"clip_changes": 3}
    model, optimizer = wrapped(options)
    train(model, optimizer, 2)
    WAYS[2](model, network(1))
    with pytest.raises(decentral.UserError, match="restart"):
        train(model, optimizer, 2)
    WAYS[2](model, network(1))
    optimizer.restart()
    assert train(model, optimizer, 9).dist(weights(network(1))) < 0.01
    if rank == 0:
        WAYS[2](model, network(2))
    assert train(model, optimizer, 9).dist(weights(network(1))) < 0.02


def test_clip_changes_takes_replaced_weights_for_an_outlier_only_on_a_minority():
    run_on_ranks(3, voting)


def constrained(rank):
    for options, edit in product(WITH_STATE, ("clamp", "sam", "decay")):
        dtype = torch.bfloat16 if edit == "sam" else torch.float32
        model, optimizer = wrapped(options, network().to(dtype))
        for step in range(10):
            optimizer.param_groups[0]["lr"] = lr = 1e-3 * step
            optimizer.zero_grad()
            torch.manual_seed(10 * step + rank)
            model(torch.randn(8, 32, dtype=dtype)).square().mean().backward()
            for p in model.parameters() if edit == "sam" else ():
                p.data.add_(p.grad.sign(), alpha=0.05).sub_(p.grad.sign(), alpha=0.05)
            optimizer.step()
            for p in model.parameters():
                if edit == "clamp":
                    p.data.clamp_(-0.01, 0.01)
                if edit == "decay":
                    p.data.mul_(1 - 0.01 * lr)
        optimizer.average()


@pytest.mark.nightly
def test_clamping_sam_and_decay_need_no_restart_if_the_learning_rate_rises_from_zero():
    run_on_ranks(3, constrained)


def editing(rank):
    def sent(options, edit):
        torch.manual_seed(rank)
        table = nn.Embedding(400, 16, max_norm=1.0 if edit == "max_norm" else None)
        model, optimizer = wrapped(options, nn.Sequential(table, nn.Linear(16, 4)))
        for step in range(8):
            optimizer.zero_grad()
            model(torch.randint(400, (8,))).square().mean().backward()
            for p in model.parameters() if edit == "sam" else ():
                p.data.add_(p.grad).sub_(p.grad)
            optimizer.step()
            if edit == "rows" and step % 4 == 1:
                table.weight.data[step : step + 8].normal_()
        assert optimizer.consensus_distance() < 1e-4  # the anchors were equal
        return optimizer.bytes_sent

    for options in {"algorithm": "local_sgd", "period": 4, "bits": 2}, METHODS[2]:
        assert len({sent(options, edit) for edit in (None, "rows", "max_norm", "sam")}) == 1


@pytest.mark.nightly
def test_reset_rows_renormed_embeddings_and_sam_count_as_training():
    run_on_ranks(3, editing)


def exporting(rank):
    expected, x = train(*wrapped(BOTH), 4), torch.ones(32)
    model, optimizer = wrapped(BOTH)
    train(model, optimizer, 2)
    for each in copy.deepcopy(model), pickle.loads(pickle.dumps(model)), model:
        assert torch.export.export(each, (x,)).module()(x).equal(each(x))
    assert train(model, optimizer, 2).equal(expected)


@pytest.mark.nightly
def test_a_model_and_its_copies_can_be_exported_between_two_steps():
    run_on_ranks(3, exporting)


def acting(rank):
    for options in BOTH, PGA | {"overlap": True}:
        expected = train(*wrapped(options), 12)
        model, optimizer = wrapped(options)

        def log(model=model, optimizer=optimizer):
            assert optimizer.peers.comm.deferred is not None
            if rank == 0:  # this starts the message on one rank only
                copy.deepcopy(model)
                model(torch.ones(32))
                assert optimizer.peers.comm.deferred is None
            dist.all_reduce(total := torch.ones(()))
            assert total == 3
            optimizer.consensus_distance()

        assert train(model, optimizer, 12, log).equal(expected)


def test_the_message_starts_with_the_next_pass_and_avoids_the_scripts_collectives():
    run_on_ranks(3, acting)


def compiled(rank):
    expected = train(*wrapped(BOTH), 6)
    model, optimizer = wrapped(BOTH)
    step = torch.compile(lambda: optimizer.step(), backend="eager")
    model = torch.compile(model, backend="eager", fullgraph=True)
    assert train(model, optimizer, 6, step=step).equal(expected)
    assert optimizer.peers.comm.deferred is None
    optimizer.average()


@pytest.mark.nightly
def test_the_model_and_the_step_can_be_compiled():
    run_on_ranks(3, compiled)


def freezing(rank):
    ends = []
    for overlap in None, True:
        model, optimizer = wrapped({"algorithm": "local_sgd", "period": 4, "overlap": overlap})
        for period in range(6):
            model[0].requires_grad_(period % 2 == 0)
            train(model, optimizer, 4 if period < 5 else 1)
        ends.append(optimizer.consensus_distance())
    assert ends[1] == pytest.approx(ends[0], rel=0.01)


def test_freezing_completes_the_average_in_flight():
    run_on_ranks(3, freezing)


SCRIPT = """
import os, sys, time, torch, torch._dynamo, torch.distributed as dist, decentral.wrapper.wrapping

def work(rank, number, steps, options):
    dist.init_process_group("gloo", f"file://{os.getcwd()}/{number}", rank=rank, world_size=3)
    torch.manual_seed(rank)
    model = torch.nn.Linear(64, 64)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters(), 0.1), **options)
    with torch.profiler.profile(schedule=torch.profiler.schedule(wait=1, warmup=1, active=2)) as p:
        for step in range(steps):
            time.sleep(1.5 * (rank == 0 and step == steps - 1))  # the others reach their end
            model(torch.randn(64)).sum().backward()
            optimizer.step()
            p.step()
    dist.destroy_process_group()
    sys.exit()

for number, case in enumerate([
    (17, dict(algorithm="local_sgd", period=4, overlap=True)),
    (16, dict(algorithm="local_sgd", period=4, overlap=True, bits=2)),
    (16, dict(algorithm="streaming_diloco", period=4, fragments=1, delay=2, bits=2)),
]):
    children = [os.fork() or work(rank, number, *case) for rank in range(3)]
    assert not any(os.waitpid(child, 0)[1] for child in children), case
"""


@pytest.mark.nightly
def test_a_script_can_profile_and_end_with_a_message_in_flight(tmp_path):
    subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, check=True, timeout=200)
