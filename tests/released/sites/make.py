"""Stores runs of simulated sites, with rounds in progress: python make.py RELEASE

Run it with that release. It writes RELEASE.tar.xz, which test_released_sites.py opens.
"""

import sys
import tarfile
import tempfile
from pathlib import Path

import decentral

SAVED = 7
COMMON = {
    "engine": "sim",
    "workers": 4,
    "steps": SAVED,
    "task": {"name": "digits", "batch_size": 8, "model": {"name": "mlp", "hidden": [2]}},
    "optimizer": {"name": "adamw", "lr": 0.01},
    "network": {"latency_ms": 1.0, "bandwidth_gbps": 0.005, "compute_ms": 10.0},
    "faults": [{"kind": "slow", "worker": 3, "factor": 3.0}],
    "record": {"every": 1},
    "checkpoint": {"every": SAVED},
}
STREAMING = {"name": "streaming_diloco", "period": 4, "fragments": 2, "delay": 0}
RUNS = {
    "diloco": {
        "algorithm": {"name": "diloco", "period": 3},
        "over": {"quorum": 2, "grace_s": 0.02},
    },
    "streaming": {
        "algorithm": STREAMING | {"wire": {"name": "int4"}},
        "over": {"quorum": 3, "grace_s": 0.01, "delay": 3},
    },
}

if __name__ == "__main__":
    path = Path(__file__).with_name(f"{sys.argv[1]}.tar.xz")
    with tempfile.TemporaryDirectory() as folder, tarfile.open(path, "w:xz") as archive:
        for name, keys in RUNS.items():
            decentral.run(COMMON | keys, out=Path(folder) / name)
            archive.add(Path(folder) / name, name)
