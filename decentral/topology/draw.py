"""Pictures of topologies: workers, links with their bandwidth, and the classes that workers hold.

A picture has only numbers, in pixels from the top left. `draw` shows it with matplotlib, for
`decentral topology --plot` and for the files of a report. The page of a report shows it as SVG.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import networkx as nx
import numpy as np

from decentral.errors import UserError
from decentral.imports import install_command
from decentral.topology.core import Topology
from decentral.topology.layout import place
from decentral.topology.theory import beta

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PANELS, COLUMNS = 6, 3  # graphs of a sequence that are drawn
WIDTH, PANEL = 640.0, 400.0  # pixels of a picture, and of one of several
HISTOGRAM, FRAME = (46.0, 26.0), (54.0, 34.0)  # width and height
RADIUS = 11.0  # of a worker; smaller ones if there are many
MAX_NAMED = 128  # workers; with more, their numbers and names cannot be read
MAX_LINK_LABELS, MAX_ARROWS = 48, 500  # links
LONGEST = 24  # characters of a worker's name
LETTER, LINE = 6.5, 14.0  # pixels of a name
DOTS, POINT = 100, 0.72  # pixels in an inch, and points in a pixel
COLOUR, LINK, EDGE, TEXT = "#0077bb", "#9aa3b2", "#8a92a0", "#1d2433"


@dataclass(frozen=True)
class Worker:
    """A worker at (x, y), with its number inside and its name below, at (x, name_y).

    bars  (x, y, width, height) of its histogram, if it has one instead of the number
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
    """A link from (x1, y1) to (x2, y2). Its bandwidth, if it is known and there is room, is written
    at (x, y)."""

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
    """Workers, and the links of all graphs of a topology."""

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
    """A picture of a topology.

    cables  the graph whose edges have the links' bandwidths; by default the topology's
    counts  samples of each class at each worker, [n, classes], for histograms

    Raises UserError if workers of a graph file are too far apart.
    """
    graph, n, has_bars = nx.compose_all(topology.graphs), topology.n, counts is not None
    names = [_name(graph, i, has_bars) if n <= MAX_NAMED else "" for i in range(n)]
    radius = min(RADIUS, RADIUS * 8 / math.sqrt(n) * width / WIDTH)
    wide, tall = FRAME if has_bars else (2 * radius, 2 * radius)
    boxes = [(max(wide, LETTER * len(name)) + 6, tall + LINE * bool(name) + 6) for name in names]
    places, height = place(topology, np.array(boxes), LINE / 2 if any(names) else 0, width)
    workers = [
        Worker(
            x,
            y,
            math.hypot(*HISTOGRAM) / 2 if has_bars else radius,
            str(i) if n <= MAX_NAMED and not has_bars else "",
            names[i],
            y + (tall + LINE) / 2 + 1,
            _bars(x, y, counts[i]) if counts is not None else [],
        )
        for i, (x, y) in enumerate(places.tolist())
    ]
    return Picture(width, height, workers, _links(graph, cables or graph, workers))


def _name(graph: nx.Graph, worker: int, has_number: bool) -> str:
    """The name that a file gives to a worker, if it does, with or without the worker's number."""
    name = str(graph.nodes[worker].get("label", worker))[:LONGEST]
    words = [str(worker)] if has_number else []
    return " ".join(words if name == str(worker) else [*words, name])


def _bars(x: float, y: float, counts: np.ndarray) -> list[tuple[float, float, float, float]]:
    """A bar for each class, in a histogram around (x, y)."""
    (width, height), step = HISTOGRAM, HISTOGRAM[0] / len(counts)
    heights = (height * counts / max(1, counts.max())).tolist()
    left, bottom = x - width / 2, y + height / 2
    return [(left + i * step, bottom - tall, 0.8 * step, tall) for i, tall in enumerate(heights)]


def _links(graph: nx.Graph, cables: nx.Graph, workers: Sequence[Worker]) -> list[Link]:
    """The links of a graph. Those with much bandwidth are thick."""
    places = np.array([(worker.x, worker.y) for worker in workers])
    bandwidths = {
        edge: cables.get_edge_data(*edge, {}).get("bandwidth_gbps") for edge in graph.edges
    }
    most = max((value for value in bandwidths.values() if value), default=1.0)
    links: list[Link] = []
    for (u, v), bandwidth in bandwidths.items():
        one_way = not graph.has_edge(v, u)
        if graph.is_directed() and not one_way and u > v:
            continue  # drawn already
        start, end = places[u], places[v]
        if one_way:  # the arrow ends outside the worker
            way = end - start
            end = end - way / max(1e-9, float(np.hypot(*way))) * workers[v].radius
        thickness = 1.4 if len(places) <= 40 else 0.7
        if bandwidth:
            thickness = 1 + 4 * math.sqrt(bandwidth / most)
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
    """A place for a link's label near its middle, away from workers, their names and other labels.
    None if there is no room."""
    labels = np.array([(link.x, link.y) for link in links if link.label]).reshape(-1, 2)
    taken = places + np.array([0, LINE / 2])
    for along in (0.5, 0.42, 0.58, 0.35, 0.65, 0.28, 0.72):
        place = start + along * (end - start)
        is_clear = (np.abs(taken - place) > (48, 35)).any(axis=1).all()
        if is_clear and (np.hypot(*(labels - place).T) > 20).all():
            return place
    return None


def plot(topology: Topology, path: str | Path) -> None:
    """Draw the graphs of one period, up to `PANELS`, to an image file; its suffix sets the format.
    Raises UserError if matplotlib is missing or cannot write `path`."""
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise UserError(
            f"a picture needs matplotlib, which is not installed; {install_command('plot')}"
        ) from error

    drawn = picture(topology, width=WIDTH if topology.period == 1 else PANEL)
    graphs = topology.graphs[:PANELS]
    steps = [replace(drawn, links=_links(graph, graph, drawn.workers)) for graph in graphs]
    shown = f", first {PANELS} of {topology.period} graphs" if topology.period > PANELS else ""
    if any(link.label for step in steps for link in step.links):
        shown += "\nnumbers on links: Gbit/s"
    figure = Figure(layout="constrained")
    draw(
        figure,
        steps,
        f"{topology.name}\nn = {topology.n}, β = {beta(topology):.4g} "
        f"({topology.weights} weights){shown}",
    )
    try:
        figure.savefig(path, dpi=150)
    except (OSError, ValueError) as error:
        raise UserError(f"cannot write a picture to {path}: {error}; name a .png file") from error


def draw(figure: "Figure", pictures: Sequence[Picture], title: str = "") -> None:
    """Draw a topology in an empty figure, which gets the size of the pictures: one for each step,
    or one for all."""
    from matplotlib.collections import LineCollection
    from matplotlib.patches import Circle, FancyArrowPatch, Rectangle
    from matplotlib.patheffects import withStroke

    width, height = pictures[0].width / DOTS, pictures[0].height / DOTS
    columns = min(len(pictures), COLUMNS)
    rows = math.ceil(len(pictures) / columns)
    figure.set_size_inches(columns * width, rows * height + (0.5 if title else 0))
    figure.suptitle(title, fontsize=11, color=TEXT, parse_math=False)
    middle = {"ha": "center", "va": "center", "zorder": 4, "parse_math": False, "usetex": False}
    halo = [withStroke(linewidth=2.5, foreground="white")]  # over links
    for number, shown in enumerate(pictures):
        area = figure.add_subplot(rows, columns, number + 1, aspect="equal")
        area.set(xlim=(0, shown.width), ylim=(shown.height, 0))
        area.set_axis_off()
        if len(pictures) > 1:
            area.set_title(f"step {number}", fontsize=10, color=TEXT)
        ends = [((link.x1, link.y1), (link.x2, link.y2)) for link in shown.links]
        widths = [POINT * link.thickness for link in shown.links]
        area.add_collection(LineCollection(ends, linewidths=widths, colors=LINK, zorder=1))
        for link, (start, end) in zip(shown.links, ends, strict=True):
            if link.arrow:
                style = {"arrowstyle": "-|>", "shrinkA": 0, "shrinkB": 0, "color": LINK}
                area.add_patch(FancyArrowPatch(start, end, mutation_scale=10, **style))
            if link.label:
                box = {"boxstyle": "round,pad=0.15", "fc": "white", "ec": "none"}
                area.text(link.x, link.y, link.label, fontsize=7, bbox=box, **middle)
        for worker in shown.workers:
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
