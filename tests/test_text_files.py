"""Files as Notepad, PowerShell and Excel save them."""

import codecs

import pytest

from raftkv.text_files import decode_text

TEXT = "then put a 'ü €'\r\n"


@pytest.mark.parametrize(
    "data",
    [
        TEXT.encode(),
        codecs.BOM_UTF8 + TEXT.encode(),
        codecs.BOM_UTF16_LE + TEXT.encode("utf-16-le"),
        codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
        TEXT.encode("utf-16-le"),
        TEXT.encode("utf-32"),
    ],
)
def test_encodings_decode_to_the_same_text(data: bytes) -> None:
    assert decode_text(data) == TEXT


def test_empty_files() -> None:
    assert decode_text(b"") == decode_text(codecs.BOM_UTF8) == ""


def test_unsupported_encoding_is_reported_with_its_line() -> None:
    with pytest.raises(ValueError, match="line 2 is not UTF-8: save the file as UTF-8"):
        decode_text("a\nü".encode("cp1252"))
    assert decode_text(b"a\xff", "surrogateescape") == "a\udcff"
    with pytest.raises(ValueError, match="line 1 is not UTF-16"):
        decode_text(codecs.BOM_UTF16_LE + b"a\x00b")
