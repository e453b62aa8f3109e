"""Draws topologies: the workers, the links with their bandwidth, and each worker's classes.

A `Picture` holds only geometry, in pixels from the top left. `draw` renders it with matplotlib, for
`decentral topology --plot` and for the files of a report. A report's page renders it as SVG.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import networkx as nx
import numpy as np

from decentral.config.paths import expand_home
from decentral.core.topology import Topology
from decentral.errors import UserError
from decentral.topology.layout import place
from decentral.topology.theory import beta
from decentral.utils.imports import install_command

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_PANELS = 6  # graphs of a sequence that are drawn
MAX_COLUMNS = 3  # of panels
MAX_NAMED = 128  # workers; with more, their numbers and names would be illegible
MAX_LINK_LABELS = 48
MAX_ARROWS = 500
MAX_NAME_LENGTH = 24  # characters

# Sizes in pixels
WIDTH = 640.0  # of a single picture
PANEL_WIDTH = 400.0  # of each picture in a sequence
HISTOGRAM = (46.0, 26.0)  # width and height
FRAME = (54.0, 34.0)  # width and height of the box around a histogram
RADIUS = 11.0  # of a worker; reduced if there are many workers
LETTER_WIDTH = 6.5
LINE_HEIGHT = 14.0
DPI = 100
POINTS_PER_PIXEL = 0.72

COLOUR, LINK, EDGE, TEXT = "#0077bb", "#9aa3b2", "#8a92a0", "#1d2433"


@dataclass(frozen=True)
class Worker:
    """A worker drawn at (x, y), with its number inside and its name below, at (x, name_y).

    Attributes:
        bars: (x, y, width, height) of each bar of the class histogram, which replaces the number.
            Empty if there is no histogram.
    """

    x: float
    y: float
    radius: float
    number: str
    name: str
    name_y: float
    bars: list[tuple[float, float, float, float]]


@dataclass(frozen=True)
class Link:
    """A link drawn from (x1, y1) to (x2, y2), with its bandwidth as a label at (x, y).

    The label is empty if the bandwidth is unknown or there is no room for it.
    """

    x1: float
    y1: float
    x2: float
    y2: float
    thickness: float
    label: str
    x: float
    y: float
    arrow: bool  # messages go only one way


@dataclass(frozen=True)
class Picture:
    """The geometry of a drawing: the workers, and the links of all graphs of a topology."""

    width: float
    height: float
    workers: list[Worker]
    links: list[Link]


def picture(
    topology: Topology,
    cables: nx.Graph | None = None,
    counts: np.ndarray | None = None,
    width: float = WIDTH,
) -> Picture:
    """Lay out a topology as a Picture.

    Args:
        topology: the topology to lay out.
        cables: the graph whose edges hold the link bandwidths; by default the topology's graph.
        counts: each worker's samples per class, [n, classes], to show as histograms.
        width: the width of the picture, in pixels.

    Raises:
        UserError: if the coordinates in a graph file are too far apart.
    """
    graph = nx.compose_all(topology.graphs)
    n = topology.n
    has_bars = counts is not None
    names = [_name(graph, i, has_bars) if n <= MAX_NAMED else "" for i in range(n)]
    radius = min(RADIUS, RADIUS * 8 / math.sqrt(n) * width / WIDTH)
    wide, tall = FRAME if has_bars else (2 * radius, 2 * radius)
    boxes = [
        (max(wide, LETTER_WIDTH * len(name)) + 6, tall + LINE_HEIGHT * bool(name) + 6)
        for name in names
    ]
    places, height = place(topology, np.array(boxes), LINE_HEIGHT / 2 if any(names) else 0, width)
    workers = [
        Worker(
            x,
            y,
            math.hypot(*HISTOGRAM) / 2 if has_bars else radius,
            str(i) if n <= MAX_NAMED and not has_bars else "",
            names[i],
            y + (tall + LINE_HEIGHT) / 2 + 1,
            _bars(x, y, counts[i]) if counts is not None else [],
        )
        for i, (x, y) in enumerate(places.tolist())
    ]
    return Picture(width, height, workers, _links(graph, cables or graph, workers))


def _name(graph: nx.Graph, worker: int, has_number: bool) -> str:
    """Return a worker's caption: its name from the graph file, or "" if it has none.

    If `has_number` is true, the caption begins with the worker's number.
    """
    name = str(graph.nodes[worker].get("label", worker))[:MAX_NAME_LENGTH]
    words = [str(worker)] if has_number else []
    return " ".join(words if name == str(worker) else [*words, name])


def _bars(x: float, y: float, counts: np.ndarray) -> list[tuple[float, float, float, float]]:
    """Return (x, y, width, height) of each bar in a histogram of `counts` centred at (x, y)."""
    width, height = HISTOGRAM
    step = width / len(counts)
    heights = (height * counts / max(1, counts.max())).tolist()
    left, bottom = x - width / 2, y + height / 2
    return [(left + i * step, bottom - tall, 0.8 * step, tall) for i, tall in enumerate(heights)]


def _links(graph: nx.Graph, cables: nx.Graph, workers: Sequence[Worker]) -> list[Link]:
    """Return the line to draw for each edge of `graph`, between the positions of `workers`.

    The edge's bandwidth in the graph `cables` determines the line's thickness and label.
    """
    places = np.array([(worker.x, worker.y) for worker in workers])
    bandwidths = {
        edge: cables.get_edge_data(*edge, {}).get("bandwidth_gbps") for edge in graph.edges
    }
    max_bandwidth = max((value for value in bandwidths.values() if value), default=1.0)
    links: list[Link] = []
    for (u, v), bandwidth in bandwidths.items():
        one_way = not graph.has_edge(v, u)
        if graph.is_directed() and not one_way and u > v:
            continue  # drawn already
        start, end = places[u], places[v]
        if one_way:  # the arrow ends outside the worker
            direction = end - start
            end = end - direction / max(1e-9, float(np.hypot(*direction))) * workers[v].radius
        thickness = 1.4 if len(places) <= 40 else 0.7
        if bandwidth:
            thickness = 1 + 4 * math.sqrt(bandwidth / max_bandwidth)
        has_label = bandwidth and graph.number_of_edges() <= MAX_LINK_LABELS
        free = _free_place(start, end, places, links) if has_label else None
        label, (x, y) = ("", start) if free is None else (f"{bandwidth:g}", free)
        x1, y1, x2, y2 = map(float, (*start, *end))
        arrow = one_way and graph.number_of_edges() <= MAX_ARROWS
        links.append(Link(x1, y1, x2, y2, thickness, label, float(x), float(y), arrow))
    return links


def _free_place(
    start: np.ndarray, end: np.ndarray, places: np.ndarray, links: Sequence[Link]
) -> np.ndarray | None:
    """Find a position for a label near the middle of the link from `start` to `end`.

    The position avoids the workers at `places` [n, 2] and the labels of the other `links`. Returns
    None if there is no room.
    """
    labels = np.array([(link.x, link.y) for link in links if link.label]).reshape(-1, 2)
    taken = places + np.array([0, LINE_HEIGHT / 2])
    for along in (0.5, 0.42, 0.58, 0.35, 0.65, 0.28, 0.72):
        place = start + along * (end - start)
        is_clear = (np.abs(taken - place) > (48, 35)).any(axis=1).all()
        if is_clear and (np.hypot(*(labels - place).T) > 20).all():
            return place
    return None


def plot(topology: Topology, path: str | Path) -> None:
    """Draw a topology to an image file, with one panel for each of its first six graphs.

    Args:
        topology: the topology to draw.
        path: the output file, whose suffix determines the format.

    Raises:
        UserError: if matplotlib is missing or cannot write `path`.
    """
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise UserError(
            f"a picture needs matplotlib, which is not installed; {install_command('plot')}"
        ) from error

    drawn = picture(topology, width=WIDTH if topology.period == 1 else PANEL_WIDTH)
    graphs = topology.graphs[:MAX_PANELS]
    steps = [replace(drawn, links=_links(graph, graph, drawn.workers)) for graph in graphs]
    notes = (
        f", first {MAX_PANELS} of {topology.period} graphs" if topology.period > MAX_PANELS else ""
    )
    if any(link.label for step in steps for link in step.links):
        notes += "\nnumbers on links: Gbit/s"
    figure = Figure(layout="constrained")
    draw(
        figure,
        steps,
        f"{topology.name}\nn = {topology.n}, β = {beta(topology):.4g} "
        f"({topology.weights} weights){notes}",
    )
    try:
        figure.savefig(expand_home(path), dpi=150)
    except (OSError, ValueError) as error:
        raise UserError(f"cannot write a picture to {path}: {error}; name a .png file") from error


def draw(figure: Figure, pictures: Sequence[Picture], title: str = "") -> None:
    """Render each of the `pictures` as a panel in an empty `figure`, which is resized to fit."""
    from matplotlib.collections import LineCollection
    from matplotlib.patches import Circle, FancyArrowPatch, Rectangle
    from matplotlib.patheffects import withStroke

    width, height = pictures[0].width / DPI, pictures[0].height / DPI
    columns = min(len(pictures), MAX_COLUMNS)
    rows = math.ceil(len(pictures) / columns)
    figure.set_size_inches(columns * width, rows * height + (0.5 if title else 0))
    figure.suptitle(title, fontsize=11, color=TEXT, parse_math=False)
    middle = {"ha": "center", "va": "center", "zorder": 4, "parse_math": False, "usetex": False}
    halo = [withStroke(linewidth=2.5, foreground="white")]  # keeps names legible over links
    for number, panel in enumerate(pictures):
        area = figure.add_subplot(rows, columns, number + 1, aspect="equal")
        area.set(xlim=(0, panel.width), ylim=(panel.height, 0))
        area.set_axis_off()
        if len(pictures) > 1:
            area.set_title(f"step {number}", fontsize=10, color=TEXT)
        ends = [((link.x1, link.y1), (link.x2, link.y2)) for link in panel.links]
        widths = [POINTS_PER_PIXEL * link.thickness for link in panel.links]
        area.add_collection(LineCollection(ends, linewidths=widths, colors=LINK, zorder=1))
        for link, (start, end) in zip(panel.links, ends, strict=True):
            if link.arrow:
                style = {"arrowstyle": "-|>", "shrinkA": 0, "shrinkB": 0, "color": LINK}
                area.add_patch(FancyArrowPatch(start, end, mutation_scale=10, **style))
            if link.label:
                box = {"boxstyle": "round,pad=0.15", "fc": "white", "ec": "none"}
                area.text(link.x, link.y, link.label, fontsize=7, bbox=box, **middle)
        for worker in panel.workers:
            x, y = worker.x, worker.y
            if worker.bars:
                corner = (x - FRAME[0] / 2, y - FRAME[1] / 2)
                area.add_patch(Rectangle(corner, *FRAME, fc="white", ec=EDGE, lw=0.8))
                for left, top, *size in worker.bars:
                    area.add_patch(Rectangle((left, top), *size, fc=COLOUR, lw=0))
            else:
                area.add_patch(Circle((x, y), worker.radius, fc=COLOUR, ec="white", zorder=3))
            size = 0.65 * worker.radius
            area.text(x, y, worker.number, fontsize=size, color="white", **middle)
            area.text(x, worker.name_y, worker.name, fontsize=7, path_effects=halo, **middle)
