"""Draws whole_jobs.png from the results of whole_job.py and beside_ray_train.py."""

import json
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

DOCS = Path(__file__).parent
PARTS = {"start": "#bbbbbb", "training": "#0077bb", "end": "#555555"}
CURVES = {
    "gossip_pga": ("Gossip-PGA, 2 bits, overlap", "#882255", "-"),
    "local_sgd": ("Local SGD, 2 bits, overlap", "#ddaa33", "-"),
    "parallel_sgd, 2 bits": ("averaged gradients, 2 bits", "#0077bb", "-"),
    "one machine": ("one machine", "#555555", "--"),
}


def read_runs(benchmark: str) -> dict[str, Any]:
    file = DOCS.parent / f"benchmarks/results/networks/{benchmark}.json"
    return {run["method"]: run for run in json.loads(file.read_text())["runs"]}


def draw_times(panel: Axes, runs: dict[str, Any]) -> None:
    left = [0.0] * len(runs)
    for part, colour in PARTS.items():
        seconds = [run["parts_s"][part] for run in runs.values()]
        bars = panel.barh([*runs], seconds, left=left, color=colour, label=part)
        left = [a + b for a, b in zip(left, seconds, strict=True)]
    panel.bar_label(bars, [f" loss {run['loss']:.3f}" for run in runs.values()], fontsize=9)
    panel.set(xlim=(0, 1.3 * max(left)), ylim=(len(runs) - 0.5, -1.4))
    panel.set_title("ResNet on 4 hosts x 2, padded by sleep", fontsize=10, loc="left")
    panel.legend(frameon=False, fontsize=9, ncols=len(PARTS), loc="upper left")


def draw_curves(panel: Axes, runs: dict[str, Any]) -> None:
    for method, (label, colour, dashes) in CURVES.items():
        run = runs[method]
        panel.plot(*zip(*run["curve"], strict=True), dashes, color=colour, label=label)
        panel.plot(run["seconds"], run["loss"], "o", color=colour)
    panel.plot([], [], "o", color="black", label="test loss of the saved model")
    panel.set(ylabel="training loss", xlim=0)
    panel.set_title("MiniLM on 2 hosts, 100 Mbit/s", fontsize=10, loc="left")
    panel.legend(frameon=False, fontsize=9)


def main() -> None:
    figure = Figure(figsize=(10, 3.2), layout="constrained")
    times, curves = figure.subplots(1, 2)
    draw_times(times, read_runs("beside_ray_train"))
    draw_curves(curves, read_runs("whole_job"))
    for panel in figure.axes:
        panel.set_xlabel("seconds since the command")
        panel.spines[["top", "right"]].set_visible(False)
    figure.savefig(DOCS / "whole_jobs.png", dpi=130)


if __name__ == "__main__":
    main()
