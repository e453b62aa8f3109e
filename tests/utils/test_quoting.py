"""Users' text is read back unchanged from every format."""

import csv
import html
import io
import random
import re
import subprocess

import pytest
from markdown_it import MarkdownIt

from decentral.analysis.reports.tables import Table, latex, markdown
from decentral.utils.quoting import CSV_TEXT_MARK, csv_text, file_name, shell_words

PIECES = [*"aA1é精 \t\n\r!\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~±–", "--", "1. ", "- ", "&lt;", "<b>"]
LATEX_SYMBOLS = {
    r"\textbackslash{}": "\\",
    r"\textasciitilde{}": "~",
    r"\textasciicircum{}": "^",
    r"\textasciigrave{}": "`",
    r"\textless{}": "<",
    r"\textgreater{}": ">",
    r"\textbar{}": "|",
    r"$\pm$": "±",
    "$-$": "-",
    "---": "—",
    "--": "–",
    "{}": "",
    **{"\\" + character: character for character in "&%$#_{}"},
}


@pytest.fixture(scope="module")
def texts():
    generator = random.Random(0)
    drawn = ("".join(generator.choices(PIECES, k=generator.randint(1, 6))) for _ in range(1000))
    return [*dict.fromkeys([*PIECES, *drawn])]


def one_line(text):
    return " ".join(text.split())


def test_csv_has_no_formulas_and_restores_each_text(texts):
    rows = [*csv.reader(io.StringIO(csv_text([text, -1.5, -2, None] for text in texts)))]
    assert [row[0].removeprefix(CSV_TEXT_MARK) for row in rows] == texts
    assert not [row for row in rows if row[0].lstrip().startswith((*"=+-@",))]
    assert {(*row[1:],) for row in rows} == {("-1.5", "-2", "")}


def typeset(source):
    """Return the text that LaTeX prints for `source`, which may contain no other markup."""
    tokens = re.findall("|".join([*map(re.escape, LATEX_SYMBOLS), "."]), source)
    assert not {*tokens} & {*"\\&%$#_{}~^`<>|"}, source
    return "".join(LATEX_SYMBOLS.get(token, token) for token in tokens)


def test_latex_prints_each_text(texts):
    source = latex([Table("", ["", ""], [[text, "1"] for text in texts])])
    body = source.partition("\\midrule\n")[2].partition("\\bottomrule")[0]
    cells = [line.removesuffix(r" & 1 \\") for line in body.splitlines()]
    assert [*map(typeset, cells)] == [*map(one_line, texts)]
    assert not [cell for cell in cells if cell.startswith(("[", "*"))]


def test_markdown_shows_each_text_as_a_caption_and_as_a_cell(texts):
    parser = MarkdownIt().enable(["table", "strikethrough"])
    for text in filter(one_line, texts):
        page = parser.render(markdown([Table(text, [text], [[text]])]))
        shown = re.findall(r"^<(?:p|th|td)>([^<]*)</", page, re.MULTILINE)
        assert [*map(html.unescape, shown)] == [one_line(text)] * 3


def test_each_text_gets_its_own_file(texts, tmp_path):
    texts = [*texts, "..", "a" * 300, "a" * 301, "精" * 300]
    names = [*map(file_name, texts)]
    for name, text in zip(names, texts, strict=True):
        (tmp_path / name).write_bytes(text.encode())
    assert [(tmp_path / name).read_bytes().decode() for name in names] == texts
    assert len({name.lower() for name in names}) == len(texts)
    assert not {*"".join(names)} & {*'<>:"/\\|?*'}  # Windows refuses these
    assert not [name for name in names if name.startswith((".", "-"))]  # hidden, or an option
    assert file_name("eval_loss") == "eval_loss"


def test_a_shell_reads_each_text_as_one_argument(texts, tmp_path):
    command = shell_words("printf", r"%s\0", *texts)
    printed = subprocess.check_output(["sh", "-c", command], cwd=tmp_path)
    assert printed.decode().split("\0") == [*texts, ""]
