"""Decode the bytes of a text file."""

from __future__ import annotations

from dbojax._helpers import _check

_ADVICE = (
    'Save it as UTF-8 text, and a workbook as "CSV UTF-8". Or pass its encoding, as in '
    '`encoding="cp1252"` or `--encoding cp1252`; other usual ones are cp1250, '
    "mac_roman and utf-16."
)


def decoded(content: bytes, path: str, encoding: str | None = None) -> str:
    """Return the text of a file, by default from UTF-8, without a byte-order mark."""
    fault = f"{path} is not {encoding or 'UTF-8'}"
    try:
        text = content.decode(encoding or "utf-8")
    except (LookupError, TypeError):
        raise ValueError(f"`encoding` is unknown: {encoding!r}.") from None
    except UnicodeDecodeError as error:
        line = len(content[: error.start + 1].splitlines())
        raise ValueError(
            f"{fault}: line {line} has the byte {content[error.start]:#x}. {_ADVICE}"
        ) from None
    _check.that("\0" not in text, f"{fault}: it holds NUL characters. {_ADVICE}")
    return text.lstrip("\ufeff")
