"""What the site has beside the pages in docs/, made while `mkdocs build` runs.

- the pages and files of launch/ and benchmarks/, and the graphs in topologies/
- formulas as MathML, so that the site loads nothing from elsewhere; a page that would is a warning
"""

import html
import logging
import posixpath
import re
from pathlib import Path
from typing import Any

from latex2mathml.converter import convert
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

log = logging.getLogger("mkdocs.hooks")

ROOT = Path(__file__).parents[1]
BESIDE = ("launch", "benchmarks", "topologies")  # folders of the repository that are on the site


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the folders beside docs/."""
    for folder in BESIDE:
        for source in sorted((ROOT / folder).rglob("*")):
            # docs/topology.md says more than the note beside the graph files.
            is_note = source == ROOT / "topologies/README.md"
            if source.is_file() and "__pycache__" not in source.parts and not is_note:
                path = source.relative_to(ROOT).as_posix()
                files.append(File.generated(config, path, abs_src_path=str(source)))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Adapt links to the site."""
    return site_links(markdown, page.file.src_uri)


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
