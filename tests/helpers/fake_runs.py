"""Run directories without runs, for tests of reports and figures."""

import json

from decentral.config.reading import dump, load


def record(step, loss, **others):
    """A line of metrics.jsonl."""
    return {
        "step": step,
        "loss": loss,
        "consensus_distance": 0.1,
        "period": None,
        "lr": 0.1,
        "bytes_sent": 1000 * step,
        "time_s": 0.5 * step,
        "sim_time_s": 0.01 * step,
        "workers": 4,
    } | others


def write_run(folder, config, rows, status="done", **overrides):
    """Write a run directory. `overrides` are keys of the config, with __ for a dot."""
    folder.mkdir(parents=True)
    overrides = {key.replace("__", "."): value for key, value in overrides.items()}
    config = load(config, {"steps": rows[-1]["step"] if rows else 20} | overrides)
    (folder / "config.yaml").write_text(dump(config))
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    if status is not None:
        (folder / "summary.json").write_text(json.dumps({"status": status}))
    return folder
