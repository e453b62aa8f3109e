"""Draw the report and the figures of tutorial.md, compare.md and paper.md, with their own commands.

python docs/figures.py        # writes docs/figures/ and docs/report.png; requires Chromium

The README links to the picture of the report.
"""

import os
import re
import shlex
import subprocess
import tempfile
from pathlib import Path

from PIL import Image

HERE = Path(__file__).parent
COMMANDS = r"^decentral (?:compare methods\.yaml --out runs/methods|figure) .*$"
TUTORIAL_FIGURE = "decentral figure runs/compared --y consensus_before_average --out tutorial.png"


def screenshot(page: Path, out: Path) -> None:
    """Save the top of an HTML page as a picture."""
    flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-sync"
    flags += " --disable-background-networking --disable-component-update"
    flags += " --hide-scrollbars --window-size=1300,1250"
    flags += " --no-sandbox" * (os.geteuid() == 0)  # Chromium's sandbox refuses root
    files = f"--user-data-dir={page.parent / 'browser'}", f"--screenshot={out}", page.as_uri()
    subprocess.run(["chromium", *flags.split(), *files], check=True, capture_output=True)
    with Image.open(out) as picture:  # a palette makes the file much smaller
        picture.quantize(method=Image.Quantize.FASTOCTREE).save(out, optimize=True)


def save_files(page: str, folder: Path) -> None:
    """Save each block of a page that has a title, as the file of that name in `folder`."""
    text = (HERE / page).read_text()
    for name, content in re.findall(r'```\w+ title="(.*?)"\n(.*?)```', text, re.DOTALL):
        (folder / name).write_text(content)


def find_commands(page: str, pattern: str) -> list[list[str]]:
    """Return the words of each command on a page that matches `pattern`."""
    text = (HERE / page).read_text().replace("\\\n", "")
    return [shlex.split(command) for command in re.findall(pattern, text, re.MULTILINE)]


def run(words: list[str], folder: Path) -> None:
    """Run a command in `folder`. `decentral figure` writes a PNG file to docs/figures/ instead."""
    if words[1] == "figure":
        style = folder / "screen.mplstyle"
        style.write_text("savefig.dpi: 150")  # as large as they should be on the page
        out = HERE.resolve() / "figures" / f"{Path(words[-1]).stem}.png"
        words = [*words[:-1], str(out), "--style", str(style)]
    subprocess.run(words, cwd=folder, check=True)


def draw_tutorial(folder: Path) -> None:
    """Run the tutorial's sweep, and draw its consensus distance."""
    save_files("tutorial.md", folder)
    (sweep,) = find_commands("tutorial.md", r"^decentral compare .*$")
    run(sweep, folder)
    run(shlex.split(TUTORIAL_FIGURE), folder)


def draw_comparison(folder: Path) -> None:
    """Run the first sweep of compare.md, and draw its figures and its report."""
    save_files("compare.md", folder)
    for words in find_commands("compare.md", COMMANDS):
        run(words, folder)
    screenshot(folder / "runs/methods/report/report.html", HERE.resolve() / "report.png")


def draw_transient_stage(folder: Path) -> None:
    """Run the first sweep of paper.md, and copy a figure of its report."""
    run(["decentral", "compare", "paper/transient"], folder)
    figure = max(folder.glob("runs/paper-transient-*/report/figures/transient_stage-step.png"))
    (HERE / "figures/transient.png").write_bytes(figure.read_bytes())


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        draw_tutorial(Path(folder))
        draw_comparison(Path(folder))
        draw_transient_stage(Path(folder))


if __name__ == "__main__":
    main()
