"""Draw who averages with whom in four methods.

python docs/picture.py        # writes docs/methods.png
"""

import itertools
import math
from pathlib import Path

import matplotlib.pyplot as plt
import numpy as np
from matplotlib.collections import LineCollection

HERE = Path(__file__).parent

WORKERS, STEPS = 8, 8
# Everyone averages every so many steps; whether neighbours average at the other steps.
AVERAGES = {
    "Parallel SGD": (1, False),
    "Local SGD, H = 4": (4, False),
    "Gossip SGD": (None, True),
    "Gossip-PGA, H = 4": (4, True),
}


def draw_averages() -> None:
    """A row for each method, and eight workers on a circle for each step."""
    figure = plt.figure(figsize=(9, 4.2))
    axes = figure.add_axes((0.0, 0.0, 1.0, 1.0))
    angles = 2 * math.pi * np.arange(WORKERS) / WORKERS
    circle = 0.34 * np.stack([np.sin(angles), np.cos(angles)], axis=1)
    everyone = list(itertools.combinations(range(WORKERS), 2))
    ring = [(i, (i + 1) % WORKERS) for i in range(WORKERS)]
    for row, (label, (period, gossips)) in enumerate(AVERAGES.items()):
        axes.text(-0.8, -row, label, ha="right", va="center", fontsize=12)
        for step in range(STEPS):
            at = circle + np.array([step, -row])
            if period is not None and (step + 1) % period == 0:
                pairs, colour, width = everyone, "#c2410c", 0.7
            else:
                pairs, colour, width = ring if gossips else [], "#2f6fb0", 1.6
            lines = [(at[i], at[j]) for i, j in pairs]
            axes.add_collection(LineCollection(lines, colors=colour, linewidths=width))
            axes.scatter(*at.T, s=16, color="#1d2433", zorder=3)
    for step in range(STEPS):
        axes.text(step, 0.62, f"step {step + 1}", ha="center", fontsize=10, color="#5b6472")
    axes.set_xlim(-2.9, STEPS - 0.5)
    axes.set_ylim(-len(AVERAGES) + 0.5, 0.85)
    axes.set_aspect("equal")
    axes.set_axis_off()
    figure.savefig(HERE / "methods.png", dpi=120)


if __name__ == "__main__":
    draw_averages()
