"""Stores runs of Streaming DiLoCo with two processes per worker: python make.py RELEASE

Run it with that release. It writes RELEASE.tar.xz, with the runs as they are after SAVED steps,
and their losses up to step STEPS in expected.json.
"""

import json
import sys
import tarfile
import tempfile
from pathlib import Path

SAVED, STEPS = 6, 14  # a fragment is in flight after SAVED steps
RUNS = {"fsdp": True, "replicated": False}


def config(name: str) -> dict:
    return {
        "engine": "ray",
        "workers": 2,
        "dtype": "float64",
        "task": {"name": "digits", "batch_size": 8, "model": {"name": "mlp", "hidden": [3]}},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "streaming_diloco", "period": 6, "fragments": 3, "delay": 1},
        "ray": {"processes_per_worker": 2, "fsdp": RUNS[name], "cpus_per_worker": 0.5},
        "network": {"compute_ms": 1},
        "record": {"every": 1},
        "checkpoint": {"every": SAVED},
    }


def main(release: str) -> None:
    import decentral

    expected = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in RUNS:
            decentral.run(config(name), out=Path(folder, name), steps=SAVED)
            expected[name] = [*decentral.run(config(name), steps=STEPS).metrics.loss]
        Path(folder, "expected.json").write_text(json.dumps(expected))
        with tarfile.open(Path(__file__).with_name(f"{release}.tar.xz"), "w:xz") as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    main(sys.argv[1])
