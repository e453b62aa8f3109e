"""Draw pictures/whole_jobs.png from the stored results of headline.py and beside_ray_train.py."""

import json
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.networks import headline
from benchmarks.networks.ray_train_tuning import FP16

BENCHMARKS = Path(__file__).parents[1]
JOBS = {
    "headline": "Transformer on 4 hosts; sending takes as long as 2.4 steps",
    "beside_ray_train": "ResNet on 4 hosts x 2; sending takes as long as 0.82 steps",
}
NAMES = {"gossip_pga": "Gossip-PGA", "local_sgd": "Local SGD", "parallel_sgd": "averaged gradients"}


def read_runs(benchmark: str) -> dict[str, Any]:
    """Return the run of each method. Those of the headline are computed from several runs."""
    runs = json.loads((BENCHMARKS / f"results/networks/{benchmark}.json").read_text())["runs"]
    if benchmark != "headline":
        return {run["method"]: run for run in runs}
    return {
        method: {
            "loss": headline.mean_losses(runs, method)[headline.needed_steps(runs, method)],
            "parts_s": {"training": headline.training_s(runs, method, slowdown=1)},
        }
        for method in headline.best_methods(runs, slowdown=1)
    }


def draw_times(panel: Axes, runs: dict[str, Any]) -> None:
    """Draw each row's training time, in grey for torch and in blue for decentral."""
    names = [
        NAMES.get(name, name) + "".join(rest) for name, *rest in (m.partition(",") for m in runs)
    ]
    colours = ["#999999" if name.startswith("DDP") else "#0077bb" for name in names]
    bars = panel.barh(names, [run["parts_s"]["training"] for run in runs.values()], color=colours)
    reference = runs[FP16]["parts_s"]["training"]
    labels = [
        f" {reference / run['parts_s']['training']:.2f}x, loss {run['loss']:.3f}"
        for run in runs.values()
    ]
    panel.bar_label(bars, labels, fontsize=9)
    panel.margins(x=0.4)
    panel.invert_yaxis()


def main() -> None:
    figure = Figure(figsize=(7.5, 4.8), layout="constrained")
    results = {job: read_runs(job) for job in JOBS}
    heights = [*map(len, results.values())]
    panels = figure.subplot_mosaic([[job] for job in JOBS], height_ratios=heights)
    for job, title in JOBS.items():
        draw_times(panels[job], results[job])
        panels[job].set_title(title, fontsize=10, loc="left")
    lowest = panels[[*JOBS][-1]]
    lowest.set_xlabel("seconds of training, and the speed-up over the fp16 hook")
    for panel in figure.axes:
        panel.spines[["top", "right"]].set_visible(False)
    figure.savefig(BENCHMARKS / "pictures/whole_jobs.png", dpi=130)


if __name__ == "__main__":
    main()
