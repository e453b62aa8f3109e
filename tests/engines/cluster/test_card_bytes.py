"""The bytes that a run reports are the bytes that the network cards of its hosts count."""

import json
import sys

import pytest

from tests.helpers import hosts

REASON = hosts.why_not()
pytestmark = [pytest.mark.nightly, pytest.mark.skipif(REASON is not None, reason=str(REASON))]

LOCAL = {"name": "local_sgd", "period": 10}
FAMILIES = {
    "local": {"algorithm": LOCAL},
    "weighted": {"algorithm": LOCAL, "weighting": "samples"},
    "parallel": {"algorithm": "parallel_sgd"},
    "gossip": {"algorithm": {"name": "gossip_pga", "period": 5}, "topology": "ring"},
    "bits": {"algorithm": {"name": "gossip_pga", "period": 5, "bits": 4}, "topology": "ring"},
    "tracking": {"algorithm": "gradient_tracking", "topology": "ring"},
    "push_sum": {"algorithm": "sgp", "topology": "ring"},
    "outer_steps": {"algorithm": {"name": "streaming_diloco", "period": 10, "fragments": 2}},
    "asynchronous": {"algorithm": "ad_psgd", "topology": "ring"},
    "launch": None,
}

# It prints the bytes on the card of host 0, and those reported per worker, for two periods. The
# first period is left out, so that equally many messages are in flight at both ends.
PROGRAM = """
import json, pathlib, sys
import torch
import decentral

def card():
    return int(pathlib.Path("/sys/class/net/eth0/statistics/tx_bytes").read_text())

def train(worker):
    model, counts = torch.nn.Linear(600, 600), {}
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    optimizer = decentral.wrap(model, optimizer, "local_sgd", period=10)
    for step, x in worker.steps(lambda number: torch.randn(2, 600), 36):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
        counts[step] = card(), optimizer.bytes_sent
    return counts

def count(info):
    counts[info.step] = card(), info.metrics["bytes_sent"] / 2

counts, method = {}, json.loads(sys.argv[1])
if method is None:
    counts = decentral.launch(train, 2, address="auto", record_every=2)[0]
else:
    config = {
        "workers": 2, "steps": 36, "engine": "ray", "ray": {"address": "auto"},
        "task": {"name": "tests.helpers.layered:task", "widths": [400, 450, 410], "batch_size": 2},
        "optimizer": {"name": "sgd", "lr": 0.01}, "record": {"every": 2},
    }
    decentral.run(config | method, callbacks=[count])
print(*(after - before for before, after in zip(counts[14], counts[34])))
"""


@pytest.fixture(scope="module")
def two_hosts():
    with hosts.ray_hosts(2, rate_mbit=10_000) as cluster:
        yield cluster


@pytest.mark.parametrize("family", FAMILIES)
def test_a_card_carries_the_bytes_that_are_reported(family, two_hosts):
    made, environment = two_hosts
    command = sys.executable, "-c", PROGRAM, json.dumps(FAMILIES[family])
    done = made.run(0, *command, environment=environment, timeout_s=280)
    on_card, reported = map(float, done.stdout.split()[-2:])
    print(f"{family}: {on_card / reported:.3f}")
    assert on_card == pytest.approx(reported, rel=0.15)  # headers, and the messages of Ray
