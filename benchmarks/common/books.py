"""Builds books.jsonl, the novels and stories on which the benchmarks train.

    git clone https://github.com/mlschmitt/classic-books-markdown
    git -C classic-books-markdown checkout 9448827
    python -m benchmarks.common.books classic-books-markdown

books.txt lists the books, which that collection offers as being in the public domain. Each line of
the result is one of them: {"author": "...", "title": "...", "text": "..."}.
"""

import hashlib
import json
import re
from pathlib import Path
from typing import Annotated

import typer

LIST = Path(__file__).with_name("books.txt")
SHA256 = "a6150134ad1a10fb4ace7fb3abdfbe55ab3c2a1add66bad31cc208eb15fec53c"


def read_book(file: Path) -> dict[str, str]:
    """Return a book without its header, trailing spaces and repeated empty lines."""
    text = file.read_text(encoding="utf-8").split("-------", 1)[-1]
    text = re.sub(r"[ \t]+\n", "\n", text)
    text = re.sub(r"\n{3,}", "\n\n", text)
    return {"author": file.parent.name, "title": file.stem, "text": text.strip() + "\n"}


def main(
    clone: Annotated[Path, typer.Argument(help="A clone of mlschmitt/classic-books-markdown.")],
    out: Annotated[Path, typer.Option(help="The file to write.")] = Path("books.jsonl"),
) -> None:
    """Write the listed books to one file, and compare it with the one that was measured."""
    files = [clone / name for name in LIST.read_text(encoding="utf-8").splitlines()]
    missing = [file for file in files if not file.is_file()]
    if missing:
        raise typer.BadParameter(
            f"{len(missing)} of {len(files)} books are missing, such as {missing[0]};"
            " give a clone of mlschmitt/classic-books-markdown at commit 9448827"
        )
    lines = [json.dumps(read_book(file), ensure_ascii=False) + "\n" for file in files]
    content = "".join(lines).encode()
    out.write_bytes(content)
    if hashlib.sha256(content).hexdigest() == SHA256:
        print(f"{out} is identical to the file of the stored results")
    else:
        print(f"warning: {out} differs from the file of the stored results, so losses will differ")


if __name__ == "__main__":
    typer.run(main)
