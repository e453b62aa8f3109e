"""Draws slow_link.png from the result of benchmarks/methods/slow_link.py."""

import json
from pathlib import Path

from matplotlib.figure import Figure

DOCS = Path(__file__).parent
RACES = {"mlp": "MLP, similar data", "mlp_non_iid": "MLP, dissimilar data", "gpt": "GPT with AdamW"}
# A bar shows the best run whose name starts with its key. The colours are those of the map.
BARS = {
    "Gossip-PGA-2-bits-overlap": ("Gossip-PGA, 2 bits, overlap", "#d09bdc"),
    "Local-SGD-2-bits-overlap": ("Local SGD, 2 bits, overlap", "#f7e490"),
    "Gradients-2-bits": ("DDP, 2 bits, accumulation", "#8db8e3"),
    "DDP-free-network": ("DDP on an unlimited network", "#e8e8e8"),
}


def main() -> None:
    runs = json.loads((DOCS.parent / "benchmarks/results/methods/slow_link.json").read_text())
    figure = Figure(figsize=(9, 2.1), layout="constrained")
    panels = figure.subplots(1, len(RACES), sharex=True, sharey=True)
    for panel, (race, title) in zip(panels, RACES.items(), strict=True):
        worths = {run["method"]: run["worth"] for run in runs["runs"] if run["race"] == race}
        for start, (label, colour) in reversed(BARS.items()):
            best = max(worth for name, worth in worths.items() if name.startswith(start))
            panel.bar_label(panel.barh(label, best, color=colour), fmt="%.1f", padding=3)
        panel.set_title(title, fontsize=10, loc="left")
        panel.set(xticks=[], xlim=(0, 9.5))
        panel.tick_params(length=0)
        panel.spines[:].set_visible(False)
    figure.supxlabel("speed-up of 8 workers over one machine, to the same test loss", fontsize=10)
    figure.savefig(DOCS / "slow_link.png", dpi=130)


if __name__ == "__main__":
    main()
