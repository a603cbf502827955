"""Read training texts from files: plain texts, prompts with answers, conversations."""

import ast
import json
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from dbojax._helpers import _check, _warnings
from dbojax._helpers._text import for_terminal
from dbojax.data import _records
from dbojax.data._records import Records, is_conversation
from dbojax.data.texts import Text, conversation, pair, split_answer, whole

__all__ = ["Corpus", "load", "read"]

MOST_CHARACTERS = 1_000_000  # of one text

# Usual names of columns, the preferred one first.
_CHATS = ("messages", "conversations", "conversation")
_PROMPTS = ("instruction", "prompt", "question", "query", "input")
_ANSWERS = ("output", "completion", "response", "answer")
_CONTEXTS = ("input", "context")  # follow the prompt
_TEXTS = ("text", "texts", "sentence", "sentences", "document", "content", "body")
_KNOWN = {*_CHATS, *_PROMPTS, *_ANSWERS, *_TEXTS}

_CHAT_IN_A_CELL = re.compile(r"""\s*\[\s*\{\s*["'](role|from|content|value)["']\s*:""")
_SURROGATE = re.compile("[\ud800-\udfff]")


class Corpus(NamedTuple):
    """The texts of a file, and how it was read; ``print`` it for a summary."""

    texts: list[str]  # pairs and conversations are `dbojax.data.texts.Text`
    numbers: list[int]  # of each text in the file: its line, or its record from 1
    format: str
    columns: list[str]  # those that the texts are made of
    ignored: list[str]  # the other columns
    skipped: int  # records without a text or an answer

    def __str__(self) -> str:
        """Report format, columns, the number of texts, and the first one."""
        lines = [f"Read {len(self.texts)} texts. Format: {self.format}."]
        if any(self.columns):
            ignored = f" Ignored: {_listed(self.ignored)}." * bool(self.ignored)
            lines.append(f"Columns: {_listed(self.columns)}.{ignored}")
        if self.skipped:
            lines.append(f"Skipped {self.skipped} records without a text or an answer.")
        split = [
            t for t in self.texts if not isinstance(t, Text) and split_answer(t).answers
        ]
        if split:
            lines.append(
                f"Split {len(split)} texts at ' | ' into question and answer, e.g. "
                f"{_short(split[0])!r}. `--no-split` keeps them whole."
            )
        first = split_answer(self.texts[0])
        scored = " … ".join(first[start:stop].strip() for start, stop in first.answers)
        lines.append(f"First text: {_short(first)}")
        lines.append(f"Loss on: {_short(scored) or 'the whole text'}")
        return "\n".join(map(for_terminal, lines))


def read(
    path: str | os.PathLike,
    column: str | None = None,
    *,
    split: bool = True,
    encoding: str | None = None,
) -> list[str]:
    """Return the texts of a file, without empty ones; see :func:`load`."""
    return load(path, column, split=split, encoding=encoding).texts


def load(
    path: str | os.PathLike,
    column: str | None = None,
    *,
    split: bool = True,
    encoding: str | None = None,
) -> Corpus:
    """Read the texts of a file, and report how it was read.

    The names of the columns decide what a record is, in this order:

    - A chat has ``messages`` or ``conversations``. Each turn becomes a line ``Role:
      content``, without the model's chat template. The loss is on the assistant's
      turns, unless their ``weight`` is 0.
    - A pair has ``instruction``, ``prompt``, ``question``, ``query`` or ``input``, and
      ``output``, ``completion``, ``response`` or ``answer``. ``system``, ``history``
      and ``context`` join the prompt, and the loss is on the answer.
    - A text is in ``text``, ``sentence``, ``document``, ``content`` or ``body``, or in
      the one long column. It is split at a pipe between two spaces, if that is the only
      such pipe, or the first one and follows a question mark.

    Records without a text or an answer are skipped and counted, and texts are not
    normalized. Pairs and chats are strings with the attribute ``answers``, which any
    operation on the string drops; pass them to ``encode`` unchanged.

    Args:
        path: JSON, JSON Lines, CSV, TSV, Parquet, or plain text with one text per line.
            Records are chat ``messages``, ShareGPT ``conversations``, ``prompt`` and
            ``completion``, Alpaca's fields, or have a column of texts.
        column: take the texts from this column alone.
        split: with False, a text ``question | answer`` is not split, and all of it
            counts in the loss.
        encoding: of a file that is not UTF-8, e.g. ``"cp1251"``.

    Raises:
        ValueError: if the file is invalid or ambiguous, or has more than 64 MiB, a
            million records, four million cells, 1000 columns, or a text of a million
            characters.
    """
    file = Path(path).expanduser()
    known = _KNOWN if column is None else {*_KNOWN, column.strip().lower()}
    records = _records.read(file, known, encoding)
    _check.that(records.rows, f"{file} holds no texts.")
    layout = _layout(file, records, column)
    texts, numbers, lost = [], [], []
    for number, record in records.rows:
        try:
            text = _checked(layout.text_of(record))
        except ValueError as error:
            raise ValueError(f"{file}, {records.unit} {number}: {error}.") from None
        if text:
            texts.append(text if split or isinstance(text, Text) else whole(text))
            numbers.append(number)
        elif any(map(_is_prose, record.values())):
            lost.append(number)
    columns = [name for name in layout if name is not None]
    fault = f"no text or no answer in {_listed(columns) or 'them'}"
    _check.that(texts, f"{file} holds no texts: its records have {fault}.")
    if lost:
        where = f"the first in {records.unit} {lost[0]}"
        message = f"{file}: skipped {len(lost)} records, {where}. They have {fault}."
        _warnings.warn(message)
    ignored = [name for name in records.columns if name not in columns]
    skipped = len(records.rows) - len(texts)
    return Corpus(texts, numbers, records.format, columns, ignored, skipped)


class _Layout(NamedTuple):
    """The columns that make a text. Without ``answer``, ``prompt`` is all of it."""

    system: str | None = None
    history: str | None = None  # earlier pairs of prompt and answer
    prompt: str | None = None
    context: str | None = None
    answer: str | None = None

    def text_of(self, record: dict[str, Any]) -> str:
        """Return the text of a record; empty if it has nothing to learn."""
        cells = (None if name is None else _cell(record.get(name)) for name in self)
        system, history, prompt, context, answer = cells
        earlier = _as_messages(system, "system") + _of_history(history)
        if self.answer is None:
            if not is_conversation(prompt):
                return _string(prompt).strip()
            text = conversation(prompt, earlier)
        elif history or is_conversation(prompt) or is_conversation(answer):
            asked = _as_messages(prompt, "user") + _as_messages(context, "user")
            text = conversation(_as_messages(answer, "assistant"), earlier + asked)
        else:
            parts = map(_string, (system, prompt, context))
            text = pair("\n".join(filter(str.strip, parts)), _string(answer))
        return text if text.answers else ""


def _layout(file: Path, records: Records, column: str | None) -> _Layout:
    """Choose the columns: by the argument, by their names, or by their lengths."""
    names = {name.strip().lower(): name for name in reversed(records.columns)}

    def first(usual: Sequence[str]) -> str | None:
        return next((names[name] for name in usual if name in names), None)

    if column is not None:
        chosen = (
            column if column in records.columns else first([column.strip().lower()])
        )
        message = f"{file} has no column {column!r}; its columns are {records.columns}."
        _check.that(chosen is not None, message)
        return _Layout(prompt=chosen)
    system, prompt, answer = first(["system"]), first(_PROMPTS), first(_ANSWERS)
    chat = first(_CHATS)
    if chat and any(str(row.get(chat)).lstrip()[:1] == "[" for _, row in records.rows):
        return _Layout(system, prompt=chat)
    if prompt and answer:
        context = first([name for name in _CONTEXTS if names.get(name) != prompt])
        return _Layout(system, first(["history"]), prompt, context, answer)
    return _Layout(prompt=_text_column(file, records, first(_TEXTS)))


def _text_column(file: Path, records: Records, named: str | None) -> str:
    """Return the column of texts: that with a usual name, or the one long column."""
    lengths = dict.fromkeys(records.columns, 0)
    prose = dict.fromkeys(records.columns, 0)
    for _, record in records.rows:
        for name, cell in record.items():
            if isinstance(cell, str | list | dict):
                lengths[name] += len(str(cell))
                prose[name] += _is_prose(cell)
    longest = max(lengths.values(), default=0)
    _check.that(longest > 0, f"{file} holds no texts.")
    long = [name for name, length in lengths.items() if length > longest / 2]
    if named is not None and (named in long or prose[named] or not any(prose.values())):
        long = [named]
    message = f"{file} has texts in the columns {long}. Choose one with `--column`."
    _check.that(len(long) == 1, message)
    others = [n for n in prose if n != long[0] and 2 * prose[n] > len(records.rows)]
    if others and long[0] != named:
        _warnings.warn(
            f"{file}: the texts are in {long[0]!r}; {_listed(others)} are ignored. "
            "Name the columns `prompt` and `completion`, or choose with `--column`."
        )
    return long[0]


def _cell(value: Any) -> Any:
    """Return a conversation that a table stores as JSON or as Python, or the value."""
    if not isinstance(value, str) or not _CHAT_IN_A_CELL.match(value):
        return None if value != value else value  # NaN is a missing value
    _checked(value)
    for parse in (json.loads, ast.literal_eval):
        try:
            return parse(value)
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            continue
    raise ValueError("the messages are not valid JSON. Save the table as JSON Lines")


def _string(value: Any) -> str:
    if isinstance(value, list | dict | bytes):
        raise ValueError(f"expected a text or chat messages, got {_short(str(value))}")
    return "" if value is None else str(value)


def _as_messages(value: Any, role: str) -> list:
    if is_conversation(value):
        return value
    return [{"role": role, "content": value}] if _string(value).strip() else []


def _of_history(history: Any) -> list:
    """Return the messages of Alpaca's ``history``, a list of pairs."""
    if is_conversation(history):
        return history
    if not history or history == "[]":
        return []
    good = isinstance(history, list) and all(isinstance(p, list) for p in history)
    _check.that(good, "`history` must be a list of pairs [prompt, answer]")
    roles = "user", "assistant"
    turns = (turn for both in history for turn in zip(roles, both, strict=False))
    return [{"role": role, "content": content} for role, content in turns]


def _checked(text: str) -> str:
    if len(text) > MOST_CHARACTERS:
        raise ValueError(f"a text has more than {MOST_CHARACTERS:,} characters")
    if not text.isascii() and _SURROGATE.search(text):
        raise ValueError("a text holds half of a character, such as a cut emoji")
    return text


def _is_prose(value: Any) -> bool:
    """Return whether a cell has three words or more, or is a conversation."""
    return (
        len(value.split(None, 2)) > 2
        if isinstance(value, str)
        else is_conversation(value)
    )


def _listed(names: Sequence[str]) -> str:
    return _short(", ".join(repr(name) for name in names if name))


def _short(text: str) -> str:
    return text[:200] + "…" * (len(text) > 200)
