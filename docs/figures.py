"""Draw the figures of compare.md and paper.md, and the report, with the commands of those pages.

python docs/figures.py        # writes docs/figures/ and docs/report.png; requires Chromium

The README links to the picture of the report. figures/deep_images.png is not drawn again, because
its sweep takes over an hour. It comes from `decentral figure runs/paper-deep-images --x time`.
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


def main() -> None:
    text = (HERE / "compare.md").read_text()
    with tempfile.TemporaryDirectory() as folder:
        style = Path(folder) / "screen.mplstyle"
        style.write_text("savefig.dpi: 150")  # as large as they should be on the page
        for name, content in re.findall(r'```\w+ title="(.*?)"\n(.*?)```', text, re.DOTALL):
            (Path(folder) / name).write_text(content)
        for command in re.findall(COMMANDS, text.replace("\\\n", ""), re.MULTILINE):
            words = shlex.split(command)
            if words[1] == "figure":
                words[-1] = str(HERE / "figures" / f"{Path(words[-1]).stem}.png")
                words += ["--style", str(style)]
            subprocess.run(words, cwd=folder, check=True)
        screenshot(Path(folder, "runs/methods/report/report.html"), HERE.resolve() / "report.png")
        subprocess.run(["decentral", "compare", "paper/transient"], cwd=folder, check=True)
        figure = Path(folder, "runs/paper-transient/report/figures/transient_stage-step.png")
        (HERE / "figures/transient.png").write_bytes(figure.read_bytes())


if __name__ == "__main__":
    main()
