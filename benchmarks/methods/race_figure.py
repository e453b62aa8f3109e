"""Draw the cells of race_map.py: a panel for each setting, and a colour for each family."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch, Rectangle

# The colour and the title of each family.
LOOKS = {
    "gradients": ("#8db8e3", "gradients (DDP, bits, accumulation)"),
    "Local SGD": ("#f7e490", "Local SGD"),
    "DiLoCo": ("#f4a572", "DiLoCo"),
    "gossip": ("#93d3a8", "gossip"),
    "Gossip-PGA": ("#d09bdc", "Gossip-PGA"),
    "one machine": ("#e8e8e8", "one machine"),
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
    titles = [*dict.fromkeys(map(_title, cells))]
    titles.insert(3, titles.pop(-2))  # the last two panels form the last column
    figure = Figure(figsize=(12.6, 6.2), layout="constrained")
    panels = figure.subplots(2, 4, sharex=True, sharey=True)
    for panel, title in zip(panels.flat, titles, strict=True):
        _draw_panel(panel, [cell for cell in cells if _title(cell) == title])
        panel.set_title(title, fontsize=10)
    for panel in panels[:, 0]:
        panel.set_ylabel("round trip, in steps")
    for panel in panels[-1]:
        panel.set_xlabel("sending the model, in steps")
    keys = [Patch(color=colour, label=title) for colour, title in LOOKS.values()]
    marks = ",  ".join(f"{letter}: {name}" for letter, name, _, _ in NETWORKS)
    figure.legend(
        handles=keys,
        loc="outside lower center",
        ncols=len(keys),
        frameon=False,
        fontsize=9,
        title=f"For ResNet-50,  {marks}",
        title_fontsize=9,
    )
    figure.suptitle(
        "Lowest loss in equal time, and how many times as long one machine needs for it."
        " Stripes are ties.",
        fontsize=11,
    )
    figure.savefig(path, dpi=130)


def _title(cell: Mapping[str, Any]) -> str:
    setting = "stragglers" if cell["stragglers"] else DATA[cell["data"]]
    return f"{cell['workers']} workers, {'GPT with AdamW' if cell['task'] == 'gpt' else setting}"


def _draw_panel(panel: Axes, cells: Sequence[Mapping[str, Any]]) -> None:
    columns, rows = (sorted({cell[key] for cell in cells}) for key in ("sending", "round_trip"))
    for cell in cells:
        x, y = columns.index(cell["sending"]), rows.index(cell["round_trip"])
        colours = [colour for family, (colour, _) in LOOKS.items() if family in cell["families"]]
        for n, colour in enumerate(colours):
            corner = x - 0.5 + n / len(colours), y - 0.5
            panel.add_patch(Rectangle(corner, 1 / len(colours), 1, facecolor=colour))
        border = Rectangle((x - 0.5, y - 0.5), 1, 1, fill=False, color="white", lw=2, zorder=2)
        panel.add_patch(border)
        if cell["worth"] > 1:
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
