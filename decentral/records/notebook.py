"""Display the progress and the results of a run in a Jupyter notebook."""

import math
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from html import escape
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.records.progress import Messages, SafeConsole, Terminal, Watcher, record_line
from decentral.records.signals import is_main_thread

if TYPE_CHECKING:
    from decentral.core.coordinator.columns import Record

REDRAW_S = 0.5  # minimum interval between updates of the progress display
MAX_POINTS = 200  # per curve, because the notebook file stores every chart
WIDTH, HEIGHT, LEFT, RIGHT, TOP, BOTTOM = 440, 220, 52, 20, 24, 34  # size and margins in pixels
LOG_RATIO = 10.0  # a curve whose maximum / minimum exceeds this gets a logarithmic axis
LOSSES = {
    "loss": ("training loss", "#0077bb"),
    "eval_loss": ("test loss", "#ee7733"),
    "validation_loss": ("validation loss", "#009988"),
}


def is_notebook() -> bool:
    """Return whether this process is a Jupyter kernel, which can display HTML."""
    python = sys.modules.get("IPython")
    shell = python.get_ipython() if python is not None else None
    return shell is not None and "IPKernelApp" in shell.config


def default_watcher() -> Watcher:
    """Return the display for runs started from Python. It leaves a script's stdout alone."""
    if is_notebook():
        return Notebook()
    console = SafeConsole(stderr=True)
    return Terminal(console) if console.is_terminal and is_main_thread() else Messages(console)


class Notebook(Watcher):
    """Shows a progress bar and a loss chart that update in place.

    When the run finishes, the chart is removed, because the run's result displays it again.
    """

    def __init__(self) -> None:
        self._picture = Picture()
        self._drawn_at = -math.inf
        self._steps = 1
        self._step = 0
        self._status = "starting"
        self._records: list[Record] = []

    def say(self, line: str) -> None:
        print(line)

    def showing_wait(self, activity: str) -> AbstractContextManager[None]:
        self.say(activity)
        return nullcontext()

    def begin(self, steps: int, step: int) -> None:
        self._steps, self._step = steps, step
        self._draw()

    def resize(self, steps: int) -> None:
        self._steps = steps

    def evaluate(self) -> None:
        self._status = "evaluating"
        self._draw()

    def advance(self, step: int, record: Record | None) -> None:
        """Move the progress bar to `step`, and add the losses in `record`, if any, to the chart."""
        self._step = step
        if record is not None:
            self._records.append(record)
            self._status = record_line(record, self._steps)
        self._draw()

    def end(self) -> None:
        """Draw the final state of the display, even if it was redrawn a moment ago."""
        self._drawn_at = -math.inf
        self._draw()

    def _draw(self) -> None:
        """Redraw the progress bar and the loss chart, at most once every `REDRAW_S` seconds."""
        now = time.monotonic()
        if now - self._drawn_at >= REDRAW_S:
            self._drawn_at = now
            html = bar_of(self._step, self._steps, self._status)
            if self._step < self._steps:
                html += loss_chart(self._records)
            self._picture.show(html, self._status)


class Picture:
    """An output area in a notebook whose content can be replaced."""

    def __init__(self) -> None:
        self._handle: Any = None

    def show(self, html: str, text: str) -> None:
        """Replace the content with `html`. `text` is the fallback for front ends without HTML."""
        content = {"text/html": html, "text/plain": text}
        if self._handle is None:
            from IPython.display import display

            self._handle = display(content, raw=True, display_id=True)
        else:
            self._handle.update(content, raw=True)


def bar_of(done: int, total: int, text: str) -> str:
    """Render a progress bar followed by `text` as HTML."""
    return f'<div><progress value="{done}" max="{total}"></progress> {escape(text)}</div>'


def result_of(
    title: str, rows: Iterable[tuple[str, str]], records: Sequence[Mapping[str, Any]]
) -> str:
    """Render HTML with a table of (name, value) `rows` next to the loss chart of `records`."""
    lines = "".join(
        f'<tr><td style="text-align:left">{escape(name)}</td>'
        f'<td style="text-align:right">{escape(value)}</td></tr>'
        for name, value in rows
    )
    head = f'<tr><th colspan="2" style="text-align:left">{escape(title)}</th></tr>'
    return (
        '<div style="display:flex;flex-wrap:wrap;gap:1.5em;align-items:start">'
        f"<div><table>{head}{lines}</table></div><div>{loss_chart(records)}</div></div>"
    )


def loss_chart(records: Sequence[Mapping[str, Any]]) -> str:
    """Render the training and test loss over steps as SVG, or "" if neither has two points.

    The vertical axis is logarithmic if the losses span a ratio above LOG_RATIO.
    """
    curves = {name: _curve(records, name) for name in LOSSES}
    if max(map(len, curves.values())) < 2:
        return ""
    points = np.concatenate([*curves.values()])
    (first, low), (last, high) = points.min(axis=0), points.max(axis=0)
    log = bool(low > 0 and high > LOG_RATIO * low)
    scaled = np.log10 if log else np.asarray

    def to_x(steps: Any) -> Any:
        return np.interp(steps, (first, last), (LEFT, WIDTH - RIGHT))

    def to_y(losses: Any) -> Any:
        return np.interp(scaled(losses), scaled((low, high)), (HEIGHT - BOTTOM, TOP))

    parts = [_text(WIDTH / 2, HEIGHT - 3, "step", "middle")]
    for tick in _ticks(first, last, log=False):
        parts.append(_text(to_x(tick), HEIGHT - BOTTOM + 16, f"{tick:g}", "middle"))
    for tick in _ticks(low, high, log):
        y = to_y(tick)
        parts.append(_text(LEFT - 6, y + 4, f"{tick:g}", "end"))
        parts.append(f'<path d="M{LEFT} {y:.1f}H{WIDTH - RIGHT}" opacity=".15"/>')
    for place, (name, (title, colour)) in enumerate(LOSSES.items()):
        xs, ys = to_x(curves[name][:, 0]), to_y(curves[name][:, 1])
        if len(xs):
            parts.append(_text(LEFT + 105 * place, 14, title, "start", colour))
            points = " ".join(f"{x:.1f},{y:.1f}" for x, y in zip(xs, ys, strict=True))
            line = f'fill="none" stroke="{colour}" stroke-width="1.8"'
            parts.append(f'<polyline points="{points}" {line}/>')
        if len(xs) == 1:
            parts.append(
                f'<circle cx="{xs[0]:.1f}" cy="{ys[0]:.1f}" r="3" fill="{colour}" stroke="none"/>'
            )
    return (
        f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" height="{HEIGHT}" font-size="12"'
        f' font-family="sans-serif" stroke="currentColor">{"".join(parts)}</svg>'
    )


def _curve(records: Sequence[Mapping[str, Any]], name: str) -> np.ndarray:
    """Return up to MAX_POINTS finite (step, value) pairs of the metric `name`, evenly sampled."""
    points = np.array([(row["step"], row.get(name)) for row in records], float).reshape(-1, 2)
    points = points[np.isfinite(points).all(axis=1)]
    count = min(len(points), MAX_POINTS)
    return points[np.linspace(0, len(points) - 1, count).round().astype(int)]


def _text(x: float, y: float, text: str, anchor: str, colour: str = "currentColor") -> str:
    """Return an SVG element with `text` at (`x`, `y`). `anchor` is its horizontal alignment."""
    return (
        f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" fill="{colour}" stroke="none">'
        f"{text}</text>"
    )


def _ticks(low: float, high: float, log: bool) -> np.ndarray:
    """Return two to six round tick values between `low` and `high`."""
    if log:
        powers = 10.0 ** np.arange(math.floor(math.log10(low)), math.log10(high) + 1)
        ticks = powers[(low <= powers) & (powers <= high)]
        if len(ticks) > 1:
            return ticks[:: math.ceil(len(ticks) / 6)]
        ticks = np.outer(powers, (1, 2, 5)).ravel()
        return ticks[(low <= ticks) & (ticks <= high)]
    span = (high - low) or abs(low) or 1
    unit = 10.0 ** math.floor(math.log10(span))
    step = next(s * unit for s in (0.2, 0.5, 1, 2) if span / (s * unit) <= 5)
    return step * np.arange(math.ceil(low / step - 1e-9), math.floor(high / step + 1e-9) + 1)
