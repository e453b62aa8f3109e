"""The configs of the paper's experiments have the paper's settings."""

import pytest

import decentral
from decentral.config.reading import read


@pytest.mark.slow
@pytest.mark.parametrize(("method", "exchange_ms"), [("gossip", 150), ("parallel", 278)])
def test_the_network_of_the_deep_configs_has_the_times_of_the_paper(method, exchange_ms):
    config = read("configs/paper/deep_digits.yaml")
    options = config.pop("compare")["methods"][method]
    final = decentral.run(config, steps=10, **options).summary["final"]
    assert final["sim_time_s"] * 100 == pytest.approx(146 + exchange_ms, abs=0.1)
