"""Sites that share an S3 server lose no round, whoever is slow, late, broken or killed."""

import os
import subprocess
import sys
import time
from itertools import islice

import pytest

from decentral import Bucket
from tests.helpers import s3
from tests.helpers.processes import new_context
from tests.helpers.site_processes import Site, check_rounds

URL = "s3://sites/run"


@pytest.mark.system
@pytest.mark.skipif(s3.why_not() is not None, reason=str(s3.why_not()))
@pytest.mark.nightly
def test_no_round_is_lost(tmp_path):
    # The task is learnt within one round. A site that joined during that round would learn it a
    # second time, and the common model would overshoot.
    start = new_context().Barrier(5)  # four sites and this test
    with s3.server(tmp_path) as environment:

        def site(number, name, steps, pause_s, broken=(), start=start):
            over = Bucket(URL, grace_s=4, patience_s=10, site=name)
            options = {"algorithm": "local_sgd", "period": 50, "environment": environment}
            return Site(number, over, steps, pause_s, broken, tells=True, start=start, **options)

        stay = [
            site(0, "fast", 1500, 0.02),
            site(1, "broken", 1000, 0.02, broken=range(400, 420)),
            site(2, "slow", 300, 0.08),
        ]
        killed = site(3, "killed", 10**6, 0.02)
        start.wait(120)
        time.sleep(15)
        killed.process.kill()
        stay.append(site(4, "late", 500, 0.02, start=None))
        seen = [each.rounds() for each in (*stay, killed)]
        told = watched(environment, max(seen[0]))
    assert check_rounds(seen) > 5
    assert max(each.error for each in stay) < 0.3
    assert not any("nan" in line for line in told)
    missing = " ".join(line.partition("; without ")[2] for line in told)
    assert missing.count("killed") == 1
    assert missing.count("fast") <= 1  # a busy machine may stop it for longer than `grace_s`
    assert missing.count("slow") <= 2  # also when it has ended


def watched(environment, rounds):
    """The lines of `decentral watch` about the first rounds."""
    command = [sys.executable, "-m", "decentral", "watch", URL]
    with subprocess.Popen(
        command, env=os.environ | environment, stdout=subprocess.PIPE, text=True
    ) as watch:
        assert watch.stdout is not None
        lines = [*islice((line for line in watch.stdout if line.startswith("round")), rounds)]
        watch.kill()
    return lines
