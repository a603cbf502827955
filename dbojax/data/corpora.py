"""Text corpora in files and directories, and token sequences drawn from them."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from dbojax._helpers import _check, _warnings
from dbojax.data import _directories, formats, text_files
from dbojax.data._decoding import decoded
from dbojax.data._records import MOST_BYTES

_RECORDS = {".csv", ".json", ".jsonl", ".ndjson", ".parquet", ".tab", ".tsv"}
_MOST_BYTES = 2**30  # of a directory; its documents are held in memory
_PASSAGE = 32  # characters of a passage per token of a sequence
_SPREAD = 20  # sequences are chosen among this many times their number


def read(
    path: str | os.PathLike, column: str | None = None, *, encoding: str | None = None
) -> list[str]:
    """Return the documents of a file, or of all files below a directory.

    Each record of a JSON, JSON Lines, CSV, TSV or Parquet file is a document; see
    :func:`dbojax.data.text_files.load`. Any other file is one document. In a directory,
    hidden files are ignored, and files that are not text are skipped with a warning.
    Line endings are unified; spaces and accents are kept as they are.

    Args:
        path: a file of at most 64 MiB, or a directory of at most 1 GiB.
        column: the column of the texts, in files of records.
        encoding: of files that are not UTF-8, e.g. ``"cp1251"``.

    Raises:
        ValueError: if the path does not exist, is too large, or holds no text.
    """
    root = Path(path).expanduser()
    _check.that(root.exists(), f"{root} is neither a file nor a directory.")
    found = filter(Path.is_file, _directories.walk(root)) if root.is_dir() else [root]
    files = sorted(found, key=lambda file: (file.parent, file.name))
    size = sum(file.stat().st_size for file in files)
    _check.that(size <= _MOST_BYTES, f"{root} has more than 1 GiB. Pass a sample.")
    documents, faults = [], []
    for file in files:
        try:
            documents += _documents(file, column, encoding)
        except ValueError as error:
            if file == root:
                raise
            faults.append(error)
    reason = f" {faults[0]}" if faults else ""
    _check.that(documents, f"{root} holds no text.{reason}")
    if faults:
        message = f"Skipped {len(faults)} of {len(files)} files in {root}.{reason}"
        _warnings.warn(message)
    return documents


def _documents(file: Path, column: str | None, encoding: str | None) -> list[str]:
    if file.suffix.lower() in _RECORDS:
        return text_files.read(file, column, split=False, encoding=encoding)
    text = decoded(formats.content_of(file, MOST_BYTES), str(file), encoding)
    text = text.replace("\r\n", "\n").replace("\r", "\n").strip()
    return [text] if text else []


def split(documents: Sequence[str], parts: int, seed: int = 0) -> list[list[str]]:
    """Deal distinct documents at random into parts that share none of them.

    With fewer documents than parts, their text is cut into consecutive parts instead.

    Examples:
        >>> [len(part) for part in split(["a", "b", "c", "c", "d"], 2)]
        [2, 2]
        >>> split(["one two"], 2)
        [['one'], [' two']]
    """
    _check.count(parts, "parts", "parts")
    distinct = list(dict.fromkeys(documents))
    if len(distinct) < parts:
        text = "\n".join(distinct)
        ends = [len(text) * part // parts for part in range(parts + 1)]
        return [[text[ends[part] : ends[part + 1]]] for part in range(parts)]
    order = np.random.default_rng(seed).permutation(len(distinct))
    return [[distinct[i] for i in order[part::parts]] for part in range(parts)]


def sequences(
    documents: Sequence[str],
    tokenize: Callable[[str], Sequence[int]],
    count: int,
    length: int,
    seed: int = 0,
) -> dict[str, np.ndarray]:
    """Draw token sequences that do not overlap, at random positions of the documents.

    Only about 20 times the requested amount of text is tokenized.

    Args:
        documents: e.g. from :func:`read`. No sequence spans two of them.
        tokenize: returns the tokens of a string.
        count: number of sequences. A small corpus gives fewer.
        length: tokens per sequence. The last ones of a document are padded with zeros.
        seed: of the positions.

    Returns:
        ``tokens`` and a ``mask`` that is 0 for padding, both ``(sequences, length)``.

    Examples:
        >>> drawn = sequences(["abcdefgh"], str.encode, count=5, length=3)
        >>> sorted(drawn["tokens"].tolist()), float(drawn["mask"].sum())
        ([[97, 98, 99], [100, 101, 102], [103, 104, 0]], 8.0)
    """
    _check.count(count, "count", "sequences")
    _check.that(length > 1, f"`length` must be at least 2, got {length}.")
    rng, size = np.random.default_rng(seed), _PASSAGE * length
    passages = [(text, at) for text in documents for at in range(0, len(text), size)]
    rows: list[Sequence[int]] = []
    for i in rng.permutation(len(passages)):
        text, at = passages[i]
        row = list(tokenize(text[at : at + size]))
        # A single token has nothing to be predicted from.
        rows += [row[j : j + length] for j in range(0, len(row) - 1, length)]
        if len(rows) >= _SPREAD * count:
            break
    chosen = rng.permutation(len(rows))[:count]
    tokens = np.zeros((len(chosen), length), np.int32)
    mask = np.zeros(tokens.shape, np.float32)
    for i, row in enumerate(rows[j] for j in chosen):
        tokens[i, : len(row)], mask[i, : len(row)] = row, 1
    return {"tokens": tokens, "mask": mask}
