"""Fine-tuning texts with the loss on the answers only: pairs and conversations."""

import json
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from dbojax._helpers import _check

__all__ = ["Text", "conversation", "pair", "whole"]

# Names of the roles in ShareGPT and in other dialects.
_ROLES = {"human": "user", "gpt": "assistant", "model": "assistant", "bot": "assistant"}
_OTHER_ROLES = "system developer tool function function_call observation ipython"
_ROLES |= {role: role for role in ["user", "assistant", *_OTHER_ROLES.split()]}


class Text(str):
    """A string with the spans of its answers. Operations on it return plain strings."""

    # Start and stop of the characters that count in the loss; empty: all count.
    answers: tuple[tuple[int, int], ...] = ()


def whole(text: str) -> Text:
    """Return a text that counts in the loss as a whole, and is not split at pipes."""
    return Text(text.strip())


def pair(prompt: str, answer: str) -> Text:
    """Join a prompt and its answer, by a space unless whitespace is between them.

    Examples:
        >>> text = pair("Two and two?", "Four.")
        >>> text, text.answers
        ('Two and two? Four.', ((13, 18),))
    """
    prompt, answer = prompt.lstrip(), answer.rstrip()
    if not prompt:
        return _joined([(answer.lstrip(), True)])
    spaced = prompt[-1].isspace() or answer[:1].isspace()
    return _joined([(prompt if spaced else prompt + " ", False), (answer, True)])


def split_answer(text: str) -> Text:
    """Return ``question | answer`` as a pair, and any other text whole.

    The separator is a pipe between two spaces. It must be the only one, or the first
    one and follow a question mark. A :class:`Text` is returned as it is.

    Examples:
        >>> split_answer("How do I count? | Run ls | wc"), split_answer("P(a|b)")
        ('How do I count? Run ls | wc', 'P(a|b)')
    """
    if isinstance(text, Text):
        return text
    question, _, answer = text.strip().partition(" | ")
    is_only = " | " not in answer and not question.startswith("|")
    if answer and (is_only or question.rstrip().endswith(("?", "？"))):
        return pair(question.rstrip(), answer.lstrip())
    return whole(text)


def conversation(messages: Sequence[Any], context: Sequence[Any] = ()) -> Text:
    r"""Join chat messages as lines ``Role: content``; the assistant's contents count.

    Args:
        messages: dictionaries with ``role`` and ``content``, or ShareGPT's ``from`` and
            ``value``. A message with ``"weight": 0`` does not count.
        context: earlier messages, none of which count.

    Examples:
        >>> asked = {"from": "human", "value": "Hi"}
        >>> conversation([asked, {"from": "gpt", "value": "Yo"}])
        'User: Hi\nAssistant: Yo'
    """

    def pieces() -> Iterator[tuple[str, bool]]:
        for i, message in enumerate([*context, *messages]):
            role, content = _turn(message)
            counts = role == "assistant" and message.get("weight") != 0
            yield "\n" * (i > 0) + f"{role.capitalize()}: ", False
            yield content, counts and i >= len(context)

    return _joined(pieces())


def _turn(message: Any) -> tuple[str, str]:
    """Return the role and the text of a message."""
    keys = message.keys() if isinstance(message, dict) else set()
    _check.that(
        keys & {"role", "from"} and keys & {"content", "value", "tool_calls"},
        "a message needs `role` and `content`, or `from` and `value`",
    )
    role = str(message.get("role") or message.get("from")).strip().lower()
    _check.that(role in _ROLES, f"the role {role[:40]!r} is none of {list(_ROLES)}")
    content = message.get("content")
    content = message.get("value") if content is None else content
    parts = content if isinstance(content, list) else [content]
    parts = [p.get("text", p) if isinstance(p, dict) else p for p in parts]
    _check.that(
        not any(isinstance(part, dict | list) for part in parts),
        "a message holds something other than text, such as an image",
    )
    if calls := message.get("tool_calls"):
        parts.append(json.dumps(calls, ensure_ascii=False, default=str))
    text = "\n".join(str(part) for part in parts if part is not None)
    return _ROLES[role], text.strip()


def _joined(pieces: Iterable[tuple[str, bool]]) -> Text:
    """Concatenate strings, each of which says whether it is an answer."""
    strings, answers, start = [], [], 0
    for string, is_answer in pieces:
        if is_answer and string:
            answers.append((start, start + len(string)))
        strings.append(string)
        start += len(string)
    text = Text("".join(strings))
    text.answers = tuple(answers)
    return text
