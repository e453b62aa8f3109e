"""`wrap` with `ddp_recipe` takes the steps of `run`, and leaves the user's options alone."""

import copy
import warnings

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from tests.helpers.processes import run_on_ranks
from tests.helpers.recipe_by_hand import ADAMW, CONFIG, LOCAL, RARE, WARMUP, by_hand

pytestmark = pytest.mark.slow

UNCLIPPED = {"workers": 3, "gradient.clip_norm": None}
OPTIONS = {key: value for key, value in ADAMW.items() if key != "name"}


class Loop:
    def __init__(self, rank, config, make=torch.optim.AdamW, **changes):
        self.rank, self.experiment = rank, build(config)
        self.model = copy.deepcopy(self.experiment.task.model).double()
        own = make(self.model.parameters(), **OPTIONS)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(own, 0.9)
        algorithm = config.algorithm.model_dump() | changes
        topology = config.topology and config.topology.name
        self.optimizer = decentral.wrap(self.model, own, algorithm, topology)

    def train(self, stop):
        task, sampler = self.experiment.task, self.experiment.data.sampler([self.rank])
        for step in range(self.optimizer.steps, stop):
            x, y = task.train[sampler.indices(step)[0]]
            self.optimizer.zero_grad()
            task.loss(self.model(x.double()), y).backward()
            self.optimizer.step()
            (group,) = self.optimizer.param_groups
            expected = OPTIONS | {"lr": pytest.approx(0.01 * 0.9**step), "betas": group["betas"]}
            assert {key: group[key] for key in OPTIONS} == expected
            assert [*group["betas"]] == OPTIONS["betas"]
            self.scheduler.step()
        return self

    def end(self):
        self.train(10).optimizer.average()
        return {name: p.detach().numpy() for name, p in self.model.named_parameters()}


def assert_as_by_hand(found, config):
    found = {name: torch.tensor(value) for name, value in found.items()}
    torch.testing.assert_close(found, by_hand(config), rtol=1e-8, atol=1e-11)


def trained(rank, config):
    return Loop(rank, config).end()


@pytest.mark.parametrize("changes", [{}, LOCAL, RARE], ids=["gossip_pga", "local_sgd", "k < n"])
def test_a_loop_follows_the_equations(changes):
    config = load(CONFIG, UNCLIPPED | changes)
    assert_as_by_hand(run_on_ranks(3, trained, config)[0], config)


def resumed_with_a_longer_warmup(rank, config):
    first, second = Loop(rank, config).train(WARMUP + 1), Loop(rank, config, ddp_warmup=8)
    for name in ("model", "optimizer", "scheduler"):
        getattr(second, name).load_state_dict(copy.deepcopy(getattr(first, name).state_dict()))
    return second.end()


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")
def test_the_switch_happens_once():
    config = load(CONFIG, UNCLIPPED | LOCAL)
    assert_as_by_hand(run_on_ranks(3, resumed_with_a_longer_warmup, config)[0], config)


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step", "ignore:torch.distributed is disabled")
def test_torchs_checkpoint_keeps_the_switch(group_of_one, tmp_path):
    config = load(CONFIG, UNCLIPPED | LOCAL | {"workers": 1})
    first, second = Loop(0, config).train(WARMUP + 1), Loop(0, config)
    dcp.save({"all": get_state_dict(first.model, first.optimizer)[1]}, checkpoint_id=tmp_path)
    weights, state = get_state_dict(second.model, second.optimizer)
    planner = dcp.DefaultLoadPlanner(allow_partial_load=True)  # an unused layer has no state yet
    dcp.load({"all": state}, checkpoint_id=tmp_path, planner=planner)
    set_state_dict(second.model, second.optimizer, model_state_dict=weights, optim_state_dict=state)
    assert second.optimizer.peers.replica.recipe.has_switched


def trained_with_zero(rank, config):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # torch's own use of torch.jit
        from torch.distributed.optim import ZeroRedundancyOptimizer

    alone = [torch.distributed.new_group([each]) for each in range(config.workers)][rank]

    def make(parameters, **options):
        return ZeroRedundancyOptimizer([*parameters], torch.optim.AdamW, alone, **options)

    return Loop(rank, config, make).end()


@pytest.mark.nightly
def test_the_state_of_a_nested_adam_is_converted():
    config = load(CONFIG, UNCLIPPED)
    assert_as_by_hand(run_on_ranks(3, trained_with_zero, config)[0], config)


def error_of_uneven_batches(rank, config):
    loop = Loop(rank, config)

    def train():
        for _ in range(2 + rank):
            loop.model(torch.full((1, 5), rank, dtype=float)).sum().backward()
            loop.optimizer.step()

    with pytest.raises(decentral.UserError) as refused, loop.optimizer.join():
        train()
    return str(refused.value)


def test_a_worker_without_a_batch_in_the_warmup_is_refused():
    for said in run_on_ranks(3, error_of_uneven_batches, load(CONFIG, UNCLIPPED)):
        assert said.startswith("ddp_warmup: each worker needs a batch in each step of the warm-up")
