"""Draws whole_jobs.png from the results of benchmarks/networks/whole_job.py."""

import json
from pathlib import Path

from matplotlib.figure import Figure

DOCS = Path(__file__).parent
JOBS = {
    "whole_job": "MiniLM on 2 hosts, 100 Mbit/s",
    "whole_job_padded": "MLP on 8 hosts, 2.7 Mbit/s, steps padded by sleep",
}
CURVES = {
    "gossip_pga": ("Gossip-PGA, 2 bits, overlap", "#882255", "-"),
    "local_sgd": ("Local SGD, 2 bits, overlap", "#ddaa33", "-"),
    "parallel_sgd, 2 bits": ("averaged gradients, 2 bits", "#0077bb", "-"),
    "one machine": ("one machine", "#555555", "--"),
}


def main() -> None:
    figure = Figure(figsize=(9, 3.2), layout="constrained")
    for panel, (job, title) in zip(figure.subplots(1, 2), JOBS.items(), strict=True):
        result = json.loads((DOCS.parent / f"benchmarks/results/networks/{job}.json").read_text())
        runs = {run["method"]: run for run in result["runs"]}
        for method, (label, colour, dashes) in CURVES.items():
            run = runs[method]
            panel.plot(*zip(*run["curve"], strict=True), dashes, color=colour, label=label)
            panel.plot(run["seconds"], run["loss"], "o", color=colour)
        panel.plot([], [], "o", color="black", label="test loss of the saved model")
        panel.set_title(title, fontsize=10, loc="left")
        panel.set(xlabel="seconds since the command", ylabel="training loss", xlim=0)
        panel.spines[["top", "right"]].set_visible(False)
    figure.axes[0].legend(frameon=False, fontsize=9)
    figure.savefig(DOCS / "whole_jobs.png", dpi=130)


if __name__ == "__main__":
    main()
