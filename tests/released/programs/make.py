"""Stores the tutorial and a few examples of a release: python tests/released/programs/make.py

Run it with that release. It replaces programs.tar.xz, which has these programs, and in expected.txt
the files, columns and keys that they write. test_released.py runs them with the current code.
"""

import csv
import json
import runpy
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
import yaml

ROOT = Path(__file__).parents[3]
ARCHIVE = Path(__file__).with_name("programs.tar.xz")
SOURCES = (
    "docs/tutorial.md",
    "examples/notebook.ipynb",
    "examples/resnet.py",
    "examples/accelerated.py",
)
# torchrun and a second process would import torch twice more.
AS_ONLY_WORKER = """
import runpy, sys, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
runpy.run_path(sys.argv[1], run_name="__main__")
dist.destroy_process_group()
"""


def run_programs(sources: Path, folder: Path) -> set[str]:
    """Run the SOURCES below `sources` in `folder`, and list what they write."""
    from decentral.analysis.sweeps import driver
    from tests.helpers.in_process import InProcess
    from tests.helpers.runs import python

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(sys, "path", [*sys.path])
        # New processes and the rendering of figures would take most of the time.
        patch.setattr(driver, "_runner", lambda sweep: InProcess())
        patch.setattr("decentral.analysis.reports.figure_files._chart", lambda *_: Mock())
        patch.delitem(sys.modules, "mine", raising=False)
        try:
            _run_tutorial(sources / "docs/tutorial.md")
        finally:
            sys.modules.pop("mine", None)
        result = _run_notebook(sources / "examples/notebook.ipynb")
        _write_images(Path("images"))
        small = "--machines=2", "--epochs=1", "--batch-size=2", "--size=16", "--width=2"
        patch.setattr(sys, "argv", ["resnet.py", "images", *small])
        runpy.run_path(str(sources / "examples/resnet.py"), run_name="__main__")
    python("-c", AS_ONLY_WORKER, sources / "examples/accelerated.py", cwd=folder)
    found = {f"the notebook's result: {name}" for name in (*result.metrics, *result.summary)}
    for path in [*folder.glob("runs/**/*"), *folder.glob("*-out/*")]:
        # The layout of a checkpoint is internal. Other tests open the stored ones.
        if path.is_file() and "checkpoints" not in path.parts and not path.name.startswith("."):
            name = path.relative_to(folder)
            found |= {str(name), *(f"{name}: {key}" for key in _names_in(path))}
    return found


def _run_tutorial(page: Path) -> None:
    """Run the commands of the tutorial for two epochs and with figures, except those on Ray."""
    from tests.helpers.pages import blocks
    from tests.helpers.runs import command

    for block in blocks(page):
        if block.title is not None:
            Path(block.title).write_text(block.text)
        elif block.language == "bash" and block.reason is None:
            for _, *words in block.commands:
                out = [] if "--out" in words else ["--out", f"runs/line-{block.line}"]
                if "engine=ray" not in words:
                    words = [word for word in words if word != "--no-figures"]
                    code, printed = command(*words, "epochs=2", *out)
                    assert code == 0, printed


def _run_notebook(path: Path):
    """Run the cells of a notebook, and return its variable `result`."""
    import matplotlib.pyplot as plt

    plt.switch_backend("agg")
    names = {}
    for cell in json.loads(path.read_text())["cells"]:
        if cell["cell_type"] == "code":
            exec("".join(cell["source"]), names)
    plt.close("all")
    return names["result"]


def _write_images(root: Path) -> None:
    from PIL import Image

    for part in ("train/red", "train/blue", "val/red", "val/blue"):
        (folder := root / part).mkdir(parents=True)
        for number in range(4):
            Image.new("RGB", (16, 16), folder.name).save(folder / f"{number}.png")


def _names_in(path: Path) -> Iterator[str]:
    """Yield the columns or keys of a file, and the results that a report's table has rows for."""
    if path.suffix == ".csv":
        for row in csv.DictReader(path.read_text().splitlines()):
            yield from [*row, *([f"figure={row['figure']}"] if "figure" in row else [])]
    elif path.suffix == ".jsonl":
        for line in path.read_text().splitlines():
            yield from _keys(json.loads(line))
    elif path.suffix in (".json", ".yaml"):
        parse = json.loads if path.suffix == ".json" else yaml.safe_load
        yield from _keys(parse(path.read_text()))
    elif path.name == "model.pt":
        yield from torch.load(path)


def _keys(value: object) -> Iterator[str]:
    for key, inner in value.items() if isinstance(value, dict) else ():
        if key != "warnings":  # a later release may have no reason to warn
            yield from [key, *(f"{key}.{name}" for name in _keys(inner))]


def main() -> None:
    sys.path.insert(0, str(ROOT))
    with tempfile.TemporaryDirectory() as folder:
        expected = Path(folder, "expected.txt")
        expected.write_text("\n".join(sorted(run_programs(ROOT, Path(folder)))))
        with tarfile.open(ARCHIVE, "w:xz") as archive:
            archive.add(expected, expected.name)
            for source in SOURCES:
                archive.add(ROOT / source, source)


if __name__ == "__main__":
    main()
