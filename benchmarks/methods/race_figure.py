"""Draw the cells of race_map.py: a panel for each number of workers and kind of data."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch, Rectangle

# The colour and the title of each method. Families of methods share a hue.
LOOKS = {
    "One-machine": ("#e4e4e4", "one machine"),
    "Parallel-SGD": ("#5b8fc7", "Parallel SGD (DDP)"),
    "4-bits": ("#88b3dc", "4-bit gradients"),
    "2-bits": ("#b0d2ee", "2-bit gradients"),
    "1-bit": ("#d6ecfa", "1-bit gradients"),
    "Local-SGD-8": ("#f7e08a", "Local SGD, period 8"),
    "Local-SGD-32": ("#e3c34f", "Local SGD, period 32"),
    "DiLoCo-32": ("#f9b97f", "DiLoCo, period 32"),
    "DiLoCo-128": ("#ee8c5c", "DiLoCo, period 128"),
    "Gossip-ring": ("#3f9e6e", "gossip, ring"),
    "Gossip-one-peer": ("#62b98a", "gossip, one peer"),
    "Gossip-PGA": ("#c7a6d8", "Gossip-PGA"),
    "Gossip-2-bits": ("#a9dcb2", "gossip, ring, 2 bits (CHOCO)"),
}
DATA = {"iid": "similar data", "non_iid": "dissimilar data"}
# ResNet-50 and its step on a V100, from Chen et al. 2021 (arXiv 2105.09080).
MODEL_BYTES, STEP_S = 102e6, 0.146
# A letter and a name, bits a second, and the seconds of a round trip.
NETWORKS = (
    ("T", "10 Gbit/s Ethernet", 10e9, 0.2e-3),
    ("E", "1 Gbit/s Ethernet", 1e9, 0.3e-3),
    ("W", "Wi-Fi (200 Mbit/s, 5 ms)", 200e6, 5e-3),
    ("I", "internet (100 Mbit/s, 80 ms)", 100e6, 80e-3),
)


def draw(cells: Sequence[Mapping[str, Any]], path: Path) -> None:
    """Write the map to an image file."""
    counts = sorted({cell["workers"] for cell in cells})
    figure = Figure(figsize=(1.2 + 3.3 * len(counts), 6.3), layout="constrained")
    panels = figure.subplots(len(DATA), len(counts), sharex=True, sharey=True, squeeze=False)
    for row, data in zip(panels, DATA, strict=True):
        for panel, workers in zip(row, counts, strict=True):
            _draw_panel(panel, [c for c in cells if (c["workers"], c["data"]) == (workers, data)])
            panel.set_title(f"{workers} workers, {DATA[data]}", fontsize=10)
        row[0].set_ylabel("round trip, in steps")
    for panel in panels[-1]:
        panel.set_xlabel("sending the model, in steps")
    winners = {cell["winner"] for cell in cells}
    keys = [Patch(color=c, label=title) for name, (c, title) in LOOKS.items() if name in winners]
    marks = ",  ".join(f"{letter}: {name}" for letter, name, _, _ in NETWORKS)
    figure.legend(
        handles=keys,
        loc="outside lower center",
        ncols=5,
        frameon=False,
        fontsize=9,
        title=f"For ResNet-50,  {marks}",
        title_fontsize=9,
    )
    figure.suptitle(
        "Lowest loss in equal time, and how many times as long one machine needs for it",
        fontsize=11,
    )
    figure.savefig(path, dpi=130)


def _draw_panel(panel: Axes, cells: Sequence[Mapping[str, Any]]) -> None:
    columns, rows = (sorted({cell[key] for cell in cells}) for key in ("sending", "round_trip"))
    for cell in cells:
        x, y = columns.index(cell["sending"]), rows.index(cell["round_trip"])
        colour = LOOKS[cell["winner"]][0]
        panel.add_patch(Rectangle((x - 0.5, y - 0.5), 1, 1, facecolor=colour, edgecolor="white"))
        if cell["winner"] != "One-machine":
            digits = 0 if cell["worth"] >= 9.95 else 1
            panel.text(x, y, f"{cell['worth']:.{digits}f}", ha="center", va="center", fontsize=8)
    for letter, _, bits_per_s, round_trip_s in NETWORKS:
        x = _position(8 * MODEL_BYTES / bits_per_s / STEP_S, columns)
        y = _position(round_trip_s / STEP_S, rows)
        circle = {"boxstyle": "circle,pad=0.15", "facecolor": "#222222", "linewidth": 0}
        style = {"color": "white", "fontsize": 7, "fontweight": "bold", "bbox": circle}
        panel.text(x, y, letter, ha="center", va="center", **style)
    panel.set(xlim=(-0.5, len(columns) - 0.5), ylim=(-0.5, len(rows) - 0.5))
    panel.set_xticks(range(len(columns)), [f"{value:g}" for value in columns], fontsize=8)
    panel.set_yticks(range(len(rows)), [f"{value:g}" for value in rows], fontsize=8)
    panel.tick_params(length=0)
    panel.spines[:].set_visible(False)


def _position(value: float, ticks: Sequence[float]) -> float:
    return float(np.interp(np.log(value), np.log(ticks), range(len(ticks))))
