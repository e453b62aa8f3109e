"""The step times of `decentral topology`, which skip steps where the clock has settled."""

import pytest

from decentral.topology import build
from decentral.topology.timing import step_times


@pytest.mark.parametrize("latency_ms", [0.1, 80])
@pytest.mark.parametrize("period", [None, 3])
@pytest.mark.parametrize("name", ["ring", "star", "path", "one_peer_exponential", "tree"])
def test_lockstep_gives_the_times_of_a_long_run(name, period, latency_ms, monkeypatch):
    arguments = build(11, name), period, 10**7, latency_ms, 1.0
    seconds, limited = step_times.communication_s(*arguments)
    monkeypatch.setattr(step_times, "_step_s_in_lockstep", lambda *given: None)
    assert step_times.communication_s(*arguments) == (pytest.approx(seconds, rel=1e-9), limited)
