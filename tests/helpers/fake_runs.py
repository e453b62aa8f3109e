"""Run directories without runs, for tests of reports and figures."""

import json
from pathlib import Path

from decentral.analysis.results.contents import contents_of
from decentral.analysis.results.runs import Run, _columns, read_all
from decentral.analysis.sweeps import driver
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


def in_memory(path, config, rows, status="done", **fields):
    """A run with these records that has no files."""
    return Run(Path(path), config, _columns(rows), status, None, **fields)


def results_in(*directories):
    return contents_of(read_all(directories)).results


def collected(sweep, record_of, monkeypatch):
    """The `Comparison` of a sweep in which the run of each point has only `record_of(point)`."""
    folders = {point.identity: sweep.directory / "points" / point.name for point in sweep.points}
    runs = {
        p.identity: in_memory(folders[p.identity], p.config, [record_of(p)]) for p in sweep.points
    }
    sweep.directory.mkdir(parents=True, exist_ok=True)
    monkeypatch.setattr(driver, "_read_runs", lambda *_: runs)
    monkeypatch.setattr(driver, "_initial_loss", lambda *_, **__: 2.3)
    return driver._collect(sweep, folders)
