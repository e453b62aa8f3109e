"""What the site has beside the pages in docs/, made while `mkdocs build` runs.

- a picture of each topology, and one of how fast they mix
- the reference of the command line
- the pages and files of launch/ and benchmarks/, and the graphs in topologies/
- formulas as MathML, so that the site loads nothing from elsewhere; a page that would is a warning
"""

import html
import logging
import math
import os
import posixpath
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np
from latex2mathml.converter import convert
from matplotlib.figure import Figure
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from decentral import topology as topologies
from decentral.topology import GENERATORS

log = logging.getLogger("mkdocs.hooks")

ROOT = Path(__file__).parents[1]
BESIDE = ("launch", "benchmarks", "topologies")  # folders of the repository that are on the site
DRAWN = 16  # workers, in the picture of a topology
SIZES = (8, 16, 32, 64, 128, 256)  # workers, for the picture of the spectral gap
SHOWN = {
    "ring": "ring",
    "torus": "torus",
    "exponential": "static exponential",
    "random_regular": "random regular, degree 4",
}
# Drawn the same at every build, on no ground, so that both colour schemes can have them.
STYLE = {"svg.hashsalt": "decentral", "savefig.transparent": True}


@event_priority(100)  # before the plugin that checks where redirects lead
def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pictures, and the folders beside docs/."""
    pictures = {f"pictures/{name}.svg": topology_picture(name) for name in GENERATORS}
    pictures["pictures/gap.svg"] = gap_picture()
    for path, content in pictures.items():
        files.append(File.generated(config, path, content=content))
    for folder in BESIDE:
        for source in sorted((ROOT / folder).rglob("*")):
            # docs/topology.md says more than the note beside the graph files.
            is_note = source == ROOT / "topologies/README.md"
            if source.is_file() and "__pycache__" not in source.parts and not is_note:
                path = source.relative_to(ROOT).as_posix()
                files.append(File.generated(config, path, abs_src_path=str(source)))
    # launch.md and launch/README.md would both be written to launch/index.html, without a warning.
    files.src_uris["launch.md"].dest_uri = "fault_tolerance/index.html"
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Insert the commands and the pictures of the topologies, and adapt links to the site."""
    picture = rf"![\1 of {DRAWN} workers](pictures/\1.svg){{ width=360 }}"
    markdown = re.sub(r"<!-- picture: (\w+) -->", picture, markdown)
    markdown = re.sub("<!-- commands -->", lambda _: command_reference(), markdown)
    return site_links(markdown, page.file.src_uri)


def command_reference() -> str:
    """Return a section for each command, which Typer generates from the help texts."""
    command = sys.executable, "-m", "typer", "decentral.cli", "utils", "docs", "--name", "decentral"
    text = subprocess.check_output(command, text=True)
    return text[text.index("\n## ") :]


def on_page_content(content: str, **_: Any) -> str:
    """Formulas, which arithmatex has marked, as MathML."""

    def mathml(match: re.Match[str]) -> str:
        display = "block" if match["block"] else "inline"
        latex = html.unescape(match["block"] or match["inline"]).strip()
        return convert(latex, display=display)

    marked = (
        r'<div class="arithmatex">\\\[(?P<block>.*?)\\\]</div>'
        r'|<span class="arithmatex">\\\((?P<inline>.*?)\\\)</span>'
    )
    return re.sub(marked, mathml, content, flags=re.DOTALL)


def on_post_page(output: str, page: Page, **_: Any) -> str:
    """Warn, which --strict makes an error, where a reader's browser would ask another host."""
    loads = r"<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)=\"?http[^\s>]*"
    for loaded in re.findall(loads, output):
        log.warning("%s loads from elsewhere: %s", page.file.src_uri, loaded)
    return output


def site_links(markdown: str, page: str) -> str:
    """Links that leave a page's folder, as they are on the site: there docs/ is the root.

    `page` is its path on the site. A README of the repository links to ../docs/plan.md, a page in
    docs/ to ../benchmarks/README.md.
    """
    folder = posixpath.dirname(page)
    here = folder if page.split("/")[0] in BESIDE else posixpath.join("docs", folder)

    def moved(match: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(here, match[1]))
        return "](" + posixpath.relpath(target.removeprefix("docs/"), folder or ".")

    return re.sub(r"\]\((\.\./[^)\s#:]*)", moved, markdown)


def topology_picture(name: str) -> bytes:
    """The SVG that `decentral topology NAME -n 16 --plot` draws."""
    return _drawn(lambda path: topologies.plot(topologies.build(DRAWN, name), path))


def gap_picture() -> bytes:
    """1 - beta against the number of workers."""
    figure = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = figure.add_subplot()
    for name, label in SHOWN.items():
        gaps = [1 - topologies.beta(topologies.build(n, name)) for n in SIZES]
        axes.plot(SIZES, gaps, marker="o", ms=4, label=label)
    asymptote = 4 * math.pi**2 / 3 / np.array(SIZES, dtype=float) ** 2  # of the ring
    axes.plot(SIZES, asymptote, ls=":", color="grey", label=r"$4\pi^2/3n^2$")
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    axes.set_xticks(SIZES, [str(size) for size in SIZES])
    axes.set_xlabel("workers n")
    axes.set_title("spectral gap 1 - β")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=8)
    return _drawn(figure.savefig)


def _drawn(draw: Callable[[Path], Any]) -> bytes:
    """The SVG that `draw` makes at a path, the same at every build."""
    with tempfile.TemporaryDirectory() as folder, matplotlib.rc_context(STYLE):
        path = Path(folder) / "picture.svg"
        draw(path)
        return path.read_bytes()


# Without a date in the pictures a build is the same as the one before.
os.environ.setdefault("SOURCE_DATE_EPOCH", "0")
