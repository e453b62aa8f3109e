"""The printed reason, the workers and the clock follow one plan of what leaves early."""

import pytest

from decentral.algorithms.early_sending import SendingPlan
from decentral.algorithms.selection import choose_algorithm
from decentral.config.reading import load
from decentral.core.comm import Averaging
from decentral.engines.clock.backward import early_sending

CONFIG = {
    "workers": 4,
    "steps": 100,
    "task": "quadratic",
    "optimizer": {"name": "adamw", "lr": 0.1},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": "ring",
}


@pytest.mark.parametrize(
    ("keys", "buckets", "is_distant", "reason"),
    [
        ({}, 8, False, None),
        ({}, 1, False, "one gradient bucket"),
        ({}, 8, True, "distant workers"),
        ({"ray.gpus_per_worker": 1}, 8, True, None),
        ({"gradient.clip_norm": 1}, 8, False, "clip_norm"),
        ({"gradient.clip_norm": 1, "algorithm.ddp_recipe": True}, 8, False, None),
        ({"algorithm.overlap": True}, 8, False, "overlap"),
    ],
)
def test_a_message_leaves_early_unless_there_is_a_reason(keys, buckets, is_distant, reason):
    config = load(CONFIG, keys)
    algorithm = choose_algorithm(config)
    plan = SendingPlan(config, algorithm, buckets)
    found = plan.why_not_early(is_distant)
    assert found is None if reason is None else reason in found
    assert plan.sends_early(50, Averaging.NEIGHBOURS, is_distant) == (reason is None)
    assert not plan.sends_early(50, Averaging.GROUP, is_distant)
    of_clock = early_sending(config, algorithm, [2**20] * buckets)
    is_early = of_clock is not None and of_clock.plan.sends_early(
        50, Averaging.EVERYONE, is_distant
    )
    assert is_early == (reason is None)
