"""Decode the bytes of a text file, without garbling it silently."""

from __future__ import annotations

import codecs
import contextlib
import re

from dbojax._helpers import _check, _warnings

# Byte-order marks; that of UTF-32 begins like that of UTF-16.
_MARKS = {
    codecs.BOM_UTF8: "utf-8",
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_ARCHIVES = b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b", b"\x28\xb5\x2f\xfd"
_OTHERS = {b"%PDF-": "a PDF", b"{\\rtf": "an RTF document", b"ARROW1": "an Arrow file"}
# Western European text has single accented letters, and bytes that cp1252 defines.
_NOT_WESTERN = re.compile(rb"[\xc0-\xff]{4}|[\x80-\xff]{6}|[\x81\x8d\x8f\x90\x9d]")
_ADVICE = "Save it as UTF-8, or name its encoding, e.g. `cp1250` or `shift_jis`."


def decoded(content: bytes, path: str, encoding: str | None = None) -> str:
    """Return the text of a file, without a byte-order mark.

    Args:
        content: the bytes of the file.
        path: its name, for messages.
        encoding: by default that of the byte-order mark, or UTF-8. A file that can only
            be Windows' Western code page is read as such, with a warning.
    """
    _check.that(
        not content.startswith(_ARCHIVES),
        f"{path} is a workbook or an archive. Save the texts as CSV (UTF-8).",
    )
    for start, kind in _OTHERS.items():
        _check.that(not content.startswith(start), f"{path} is {kind}, not plain text.")
    marked = (name for mark, name in _MARKS.items() if content.startswith(mark))
    encoding = next(marked, encoding)
    try:
        text = content.decode(encoding or "utf-8")
    except LookupError:
        raise ValueError(f"`encoding` is unknown: {encoding!r}.") from None
    except UnicodeDecodeError as error:
        text = _as_western(content, path, encoding, error.start)
    _check.that(
        "\0" not in text,
        f"{path} holds NUL characters: it is binary, or UTF-16 without a byte-order "
        "mark. Save it as UTF-8.",
    )
    return text.lstrip("\ufeff")


def in_utf8(content: bytes, path: str) -> bytes:
    """Return the text of a file in UTF-8; if it already is, without a copy."""
    if b"\0" not in content and not content.startswith((*_ARCHIVES, *_OTHERS)):
        blocks = (content[i : i + 2**20] for i in range(0, len(content), 2**20))
        with contextlib.suppress(UnicodeDecodeError):
            sum(map(len, codecs.iterdecode(blocks, "utf-8")))
            return content.removeprefix(codecs.BOM_UTF8)
    return decoded(content, path).encode()


def _as_western(content: bytes, path: str, encoding: str | None, first: int) -> str:
    """Decode a file whose byte ``first`` is invalid as cp1252, if that is plausible."""
    line = 1 + content.count(b"\n", 0, first)
    fault = f"{path} is not {encoding or 'UTF-8'}: line {line} has the byte"
    fault += f" {content[first]:#x}."
    has_utf8 = not content.decode("utf-8", "ignore").isascii()
    if encoding or has_utf8 or b"\0" in content or _NOT_WESTERN.search(content):
        raise ValueError(f"{fault} {_ADVICE}")
    text = content.decode("cp1252")
    shown = text[max(0, first - 20) : first + 20]
    _warnings.warn(f"{fault} It is read as cp1252: {shown!r}. Check this. {_ADVICE}")
    return text
