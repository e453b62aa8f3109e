"""Stores runs that lack some of their workers: python make.py RELEASE

Run it with that release. It writes RELEASE.tar.xz, with the runs as they are after SAVED steps,
and the COLUMNS of the complete runs in expected.json.
"""

import json
import os
import sys
import tarfile
import tempfile
from pathlib import Path

SAVED = 5
COLUMNS = ("lr", "loss", "eval_loss")
COMMON = {
    "dtype": "float64",
    "task": {"name": "digits", "batch_size": 64, "model": {"name": "mlp", "hidden": [3]}},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 3},
    "network": {"compute_ms": 1},
    "record": {"every": 1},
}
RUNS = {
    "two_of_five": {
        "engine": "ray",
        "workers": {"min": 2, "max": 5},
        "epochs": 2,
        "lr_schedule": {"name": "step", "milestones": [4, 8, 16], "gamma": 0.5},
        "scale_lr": {"rule": "linear", "reference_batch": 64},
        "ray": {"cpus_per_worker": 1},
    },
    "halved": {
        "engine": "sim",
        "workers": 4,
        "steps": 26,
        "steps_per_epoch": 6,
        "record": {"every": 1, "evaluate_every": 6},
        "on_worker_failure": "shrink",
        "faults": [{"kind": "kill", "worker": worker, "step": 2} for worker in (1, 2)],
    },
}


def stop_after(step: int):
    return lambda progress: progress.stop() if progress.step == step else None


def main(release: str) -> None:
    sys.path.append(str(Path(__file__).parents[3]))
    from tests.helpers.offline_ray import offline_environment

    with tempfile.TemporaryDirectory() as home:
        os.environ.update(offline_environment(Path(home)))
        store(release)


def store(release: str) -> None:
    import ray

    import decentral

    expected = {}
    ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
    with tempfile.TemporaryDirectory() as folder:
        for name, keys in RUNS.items():
            decentral.run(COMMON | keys, out=Path(folder, name), callbacks=[stop_after(SAVED)])
            metrics = decentral.run(COMMON | keys).metrics
            expected[name] = {column: [*metrics[column]] for column in COLUMNS}
        Path(folder, "expected.json").write_text(json.dumps(expected))
        with tarfile.open(Path(__file__).with_name(f"{release}.tar.xz"), "w:xz") as archive:
            archive.add(folder, ".")
    ray.shutdown()


if __name__ == "__main__":
    main(sys.argv[1])
