"""The blocks of code on the pages of documentation, and how tests run them.

A page's blocks run one after the other, in a folder of the page's own: Python shares its names
from block to block, a block with a title is a file, and what a page shows as output is compared.
Where a block cannot run, a comment before it says why: <!-- not run: it needs AWS -->. An
output that is not compared here says <!-- not compared: WHY --> or <!-- compared by FILE: NAME -->.
A test in FILE then calls `assert_prints_lines` or `assert_prints_table` with the page and NAME.
"""

import ast
import importlib
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from decentral import topology
from decentral.analysis.sweeps.spec import read_sweep
from decentral.cli import main
from decentral.config.reading import load, read
from decentral.engines.experiment import build

ROOT = Path(__file__).parents[2]
README = ROOT / "README.md"
QUICKSTART = ROOT / "configs/quickstart.yaml"
NO_CODE = {"", "text", "math"}
# Numbers are the same on all processors, but for rounding, which grows where a model is trained.
TOLERANCES = {  # relative, absolute
    "output": (1e-3, 1e-6),
    "output, of training": (0.1, 0.02),
}

_FENCE = re.compile(
    r"(?:^ *<!-- (?P<mark>[^\n]*?) -->\n\s*?)?"
    r"^(?P<indent> *)```(?P<language>\w*)(?: title=\"(?P<title>[^\"]*)\")?\n(?P<text>.*?)"
    r"^(?P=indent)```$",
    flags=re.DOTALL | re.MULTILINE,
)


@dataclass(frozen=True)
class Block:
    """A fenced block: its language, the file that its title says it is, and its mark."""

    page: Path
    line: int
    language: str
    title: str | None
    text: str
    mark: str

    @property
    def reason(self) -> str | None:
        """Why it does not run."""
        return self.mark.removeprefix("not run: ") if self.mark.startswith("not run: ") else None

    @property
    def is_output(self) -> bool:
        """Whether it is what the block before it prints."""
        return self.mark in TOLERANCES

    @property
    def compared_by(self) -> tuple[str, str] | None:
        """The test file that compares it and its name there, if its mark gives both."""
        found = re.fullmatch(r"compared by (\S+): (.+)", self.mark)
        return (found[1], found[2]) if found else None

    @property
    def commands(self) -> list[list[str]]:
        """The words of each command of a shell block."""
        lines = self.text.replace("\\\n", " ").splitlines()
        return [words for words in (shlex.split(line, comments=True) for line in lines) if words]

    def __str__(self) -> str:
        return f"{self.page.name}:{self.line}"


def blocks(page: Path) -> list[Block]:
    """All blocks of a page, in order."""
    text = page.read_text()
    return [
        Block(
            page,
            text.count("\n", 0, found.start("language")) + 1,
            found["language"],
            found["title"],
            re.sub(rf"^{found['indent']}", "", found["text"], flags=re.MULTILINE),
            found["mark"] or "",
        )
        for found in _FENCE.finditer(text)
    ]


def one_block(page: Path, language: str, containing: str) -> str:
    """The text of the only block of a language that contains this."""
    (found,) = [b.text for b in blocks(page) if b.language == language and containing in b.text]
    return found


def run_page(page: Path, folder: Path, monkeypatch: Any, capsys: Any) -> None:
    """Run the blocks of `page` that are code, in `folder`, without the files of the clone."""
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", [str(folder), *sys.path])
    modules = set(sys.modules)
    names: dict[str, Any] = {}
    printed = ""
    try:
        for block in blocks(page):
            if block.is_output:
                assert_same_output(printed, block)
            elif block.reason is None and block.language not in NO_CODE:
                capsys.readouterr()
                run_block(block, names)
                printed = capsys.readouterr().out
    finally:
        for name in set(sys.modules) - modules:
            if (folder / f"{name}.py").exists():
                del sys.modules[name]


def run_block(block: Block, names: dict[str, Any]) -> None:
    """Run one block in the working directory; `names` are those of the page's Python."""
    if block.title is not None:
        Path(block.title).write_text(block.text)
        importlib.invalidate_caches()
    if block.language == "python" and block.title is not None:
        if "sys.argv" not in block.text:  # or it is a script, which a later block starts
            importlib.import_module(Path(block.title).stem)
    elif block.language == "python":
        exec(compile("\n" * (block.line - 1) + block.text, str(block.page), "exec"), names)
    elif block.language == "bash":
        for words in block.commands:
            if words[0] == "python":
                subprocess.run([sys.executable, *words[1:]], check=True)
                continue
            assert words[0] == "decentral", f"{block}: runs {words[0]}; mark it as not run, and why"
            run_command(words[1:])
    elif block.language == "yaml":
        path = Path(block.title or "block.yaml")
        path.write_text(block.text)
        keys = read(path)
        if "task" not in keys:  # some keys, of a config that has the others
            keys = read(QUICKSTART) | {"engine": "sim"} | keys
        read_sweep(keys) if "compare" in keys else build(load(keys))
    elif block.language in ("gml", "csv"):
        assert block.title is not None, f"{block}: a graph needs a title, its file's name"
        topology.read(block.title)
    else:
        raise AssertionError(f"{block}: nobody runs {block.language}; mark it, and why")


def run_command(arguments: list[str]) -> None:
    """The command line, in this process. Runs are short and in the simulator."""
    if arguments[0] == "run" and "--resume" not in arguments:
        arguments = [*arguments, "engine=sim", "epochs=null", "steps=20"]
        if "--out" not in arguments:  # two runs of one second would have one name
            arguments += ["--out", f"runs/{len(list(Path('runs').glob('*')))}-of-the-page"]
    if arguments[0] == "compare":
        arguments = [*arguments, "steps=20", "compare.seeds=[0]"]
    if arguments[0] == "report":
        arguments = [*arguments, "--no-figures"]
    with pytest.raises(SystemExit) as stopped:
        main(arguments)
    assert stopped.value.code in (None, 0), arguments


def assert_same_output(printed: str, block: Block) -> None:
    """What was printed is what the page shows, word by word; numbers but for rounding.

    "..." at the end of the block stands for the rest of the output.
    """
    shown, words = block.text.split(), printed.split()
    if shown[-1] == "...":
        shown = shown[:-1]
        words = words[: len(shown)]
    assert shown, f"{block} shows nothing"
    relative, absolute = TOLERANCES[block.mark]
    assert len(shown) == len(words), f"{block} is no longer what is printed:\n{printed}"
    for one, other in zip(shown, words, strict=True):
        a, b = _number(one), _number(other)
        if a is None or b is None:
            same = one == other
        else:
            same = b == pytest.approx(a, rel=relative, abs=absolute)
        assert same, f"{block} shows {one}, printed is {other}:\n{printed}"


def _number(word: str) -> float | None:
    try:
        return float(word.removeprefix("±"))
    except ValueError:
        return None


def assert_prints_lines(page: str, name: str, printed: str) -> None:
    """Assert that each line of a named block, except "...", is among the `printed` lines.

    `page` is relative to the repository. Numbers have the tolerance of training, because rounding
    differs between processors and grows over hundreds of float32 steps.
    """
    block = _named_block(page, name)
    shown, found = _numbers_by_line(block.text), _numbers_by_line(printed)
    shown.pop("...", None)
    assert shown, f"{block} shows nothing"
    relative, absolute = TOLERANCES["output, of training"]
    for line, numbers in shown.items():
        expected = pytest.approx(numbers, rel=relative, abs=absolute)
        assert found.get(line) == expected, f"{block} shows {line} with {numbers}:\n{printed}"


def assert_prints_table(page: str, name: str, printed: str) -> None:
    """Assert that `printed` begins with the words of a named block, in the same order.

    `page` is relative to the repository. Numbers have the tolerance of training.
    """
    block = _named_block(page, name)
    assert_same_output(printed, replace(block, mark="output, of training", text=block.text + "..."))


def blocks_compared_in(source: str) -> set[tuple[str, str]]:
    """Return the page and the name of each block that a test in the module `source` compares.

    A comparison counts only if it is a statement of the test's own body, with the page and the name
    as literals, and if the test is not marked `skip`, `skipif` or `xfail`.
    """
    comparisons = assert_prints_lines.__name__, assert_prints_table.__name__
    compared = set()
    for test in ast.parse(source).body:
        if not (isinstance(test, ast.FunctionDef) and test.name.startswith("test_")):
            continue
        marks = [ast.unparse(decorator) for decorator in test.decorator_list]
        if any(mark.startswith(("pytest.mark.skip", "pytest.mark.xfail")) for mark in marks):
            continue
        for statement in test.body:
            match statement:
                case ast.Expr(
                    ast.Call(
                        ast.Name(called), [ast.Constant(str(page)), ast.Constant(str(name)), _]
                    )
                ) if called in comparisons:
                    compared.add((page, name))
    return compared


def _named_block(page: str, name: str) -> Block:
    """Return the only block of `page` with the mark `compared by FILE: name`."""
    found = [b for b in blocks(ROOT / page) if b.compared_by and b.compared_by[1] == name]
    assert len(found) == 1, f"{page} must have one block named {name!r}, but has {len(found)}"
    return found[0]


def _numbers_by_line(text: str) -> dict[str, list[float]]:
    """Return the decimal numbers of each line, by the rest of its text."""
    text = re.sub(r"\n +eval", " eval", text)  # the pages show a terminal, which breaks this line
    return {
        re.sub(r"\d+\.\d+", "0", line): [float(x) for x in re.findall(r"\d+\.\d+", line)]
        for line in (" ".join(line.split()) for line in text.splitlines())
    }
