"""Quotes users' text, such as labels and paths, so that other programs read it as text.

There is one function for each format: CSV, LaTeX, Markdown, file names and shell commands.
"""

import csv
import hashlib
import html
import io
import re
import shlex
from collections.abc import Iterable

CSV_TEXT_MARK = "'"  # a spreadsheet does not compute a cell that begins with it
MAX_NAME_BYTES = 120  # of the readable part of a file name
LATEX = str.maketrans(
    {
        "\\": r"\textbackslash{}",
        **{character: "\\" + character for character in "&%$#_{}"},
        "~": r"\textasciitilde{}",
        "^": r"\textasciicircum{}",
        "`": r"\textasciigrave{}",
        "<": r"\textless{}",
        ">": r"\textgreater{}",
        "|": r"\textbar{}",
        "±": r"$\pm$",
        "≥": r"$\geq$",
        "≤": r"$\leq$",
        "–": "--",
        "…": r"\ldots{}",
    }
)


def csv_text(rows: Iterable[Iterable[object]]) -> str:
    """Format `rows` as CSV. Numbers stay numbers, and None is an empty cell.

    A text that a spreadsheet may take for a formula gets the prefix CSV_TEXT_MARK, and so does a
    text that begins with this mark. Removing the prefix therefore restores every text.
    """

    def marked(cell: object) -> object:
        if isinstance(cell, str) and re.match(r"[-+=@'\s]", cell):
            return CSV_TEXT_MARK + cell
        return cell

    lines = []
    for row in rows:
        line = io.StringIO()
        csv.writer(line).writerow(map(marked, row))  # with another line ending, \r gets no quotes
        lines.append(line.getvalue().removesuffix("\r\n") + "\n")
    return "".join(lines)


def latex_text(text: str) -> str:
    """Escape `text` as one line of LaTeX."""
    text = " ".join(text.split())
    text = re.sub(r"(?<=[-–])(?=[-–])", "\n", text)  # LaTeX would join these into a longer dash
    text = text.translate(LATEX).replace("\n", "{}")
    if text.startswith(("[", "*")):  # a line break before the text would take it for an argument
        text = "{}" + text
    return re.sub(r"(?<!\S)-(?=\d)", "$-$", text)  # a minus, not a hyphen


def markdown_text(text: str) -> str:
    """Escape `text` as one line of GitHub-flavoured Markdown: a paragraph or a table cell."""
    text = html.escape(" ".join(text.split()), quote=False)
    text = re.sub(r"([\\`*_\[\]|#~$!])", r"\\\1", text)
    text = re.sub(r"^([-+])(?!\d)", r"\\\1", text)  # it would begin a list or a rule
    return re.sub(r"^(\d+)([.)])(?= |$)", r"\1\\\2", text)  # it would begin a numbered list


def file_name(text: str, identity: str | None = None) -> str:
    """Return a file name that resembles `text`, followed by a hyphen and `identity`.

    By default, the identity is a hash of `text`, so that different texts get different names, even
    on a file system that ignores case. A plain name such as `eval_loss` needs no hash.
    """
    readable = re.sub(r"^[.-]|[^\w.=+-]", "_", text.replace(" ", "-"))
    readable = readable.encode()[:MAX_NAME_BYTES].decode(errors="ignore")
    if identity is None:
        if readable == text and re.fullmatch(r"[a-z0-9_]+", text):
            return text
        identity = hashlib.sha256(ascii(text).encode()).hexdigest()[:8]
    return f"{readable}-{identity}"


def shell_words(*words: object) -> str:
    """Join `words`, such as a command and a path, so that a shell reads each as one argument."""
    return shlex.join(map(str, words))
