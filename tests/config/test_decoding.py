"""An encoding other than UTF is named, and damaged UTF-8 is never read as another encoding."""

import codecs

import pytest

from decentral.config.decoding import BLOCK, decode
from decentral.utils.messages import sent_to

TEXT = "Über die Brücke läuft ein „großer“ Bär, sehr „groß“. "
DAMAGED = {
    "cut at the end": (TEXT + "ü").encode()[:-1],
    "cut at the start": TEXT.encode()[1:],
    "with a foreign line": TEXT.encode() + "\ncafé\n".encode("cp1252"),
    "after a byte order mark": codecs.BOM_UTF8 + TEXT.encode("cp1252"),
    "after the first block": (TEXT * (BLOCK // 20) + "ü").encode()[:-1],
}


@pytest.mark.parametrize("name", DAMAGED)
def test_damaged_utf8_is_refused(name):
    with pytest.raises(ValueError, match=r"damaged or cut|'utf-8' codec"):
        decode(DAMAGED[name], "book.txt")


@pytest.mark.parametrize(
    ("text", "encoding", "warnings"),
    [
        (TEXT, "cp1252", 1),
        ("„Spaß“", "cp1252", 1),
        ("plain", "ascii", 0),
        (TEXT, "utf-8", 0),
        (TEXT, "utf-16", 0),
    ],
)
def test_an_encoding_that_is_no_utf_is_named(text, encoding, warnings):
    said = []
    with sent_to(said.append):
        assert decode(text.encode(encoding), "book.txt") == text
    assert ["book.txt is read as windows-1252" in line for line in said] == [True] * warnings
