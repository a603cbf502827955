"""Decode the bytes of a text file."""

import codecs

from dbojax._helpers import _check

_ADVICE = (
    'Save text as UTF-8, or pass its encoding, as in `encoding="cp1252"` or '
    "`--encoding cp1252`; other usual ones are cp1250, mac_roman and utf-16. Unpack an "
    "archive, and export a binary format as CSV."
)


def decoded(content: bytes, path: str, encoding: str | None = None) -> str:
    """Return the text of a file, without a byte-order mark.

    ``encoding`` applies only if the file is not UTF-8, so a directory may mix the two.
    """
    _check.that(
        not content.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")),
        f"{path} is a ZIP archive or a workbook. Unpack an archive, and save a "
        'workbook as "CSV UTF-8".',
    )
    fault = f"{path} is not {encoding or 'UTF-8'}"
    try:
        codec = codecs.lookup(encoding or "utf-8").name
        text = content.decode(codec if encoding and _is_foreign(content) else "utf-8")
    except LookupError, TypeError:
        raise ValueError(f"`encoding` is unknown: {encoding!r}.") from None
    except UnicodeDecodeError as error:
        line = len(content[: error.start + 1].splitlines())
        raise ValueError(
            f"{fault}: line {line} has the byte {content[error.start]:#x}. {_ADVICE}"
        ) from None
    _check.that("\0" not in text, f"{fault}: it holds NUL characters. {_ADVICE}")
    return text.lstrip("\ufeff")


def _is_foreign(content: bytes) -> bool:
    """Return whether text is not UTF-8; UTF-16 and ISO 2022 may have valid bytes."""
    is_valid = content.decode(errors="ignore").encode() == content
    return not is_valid or b"\0" in content or b"\x1b$" in content
