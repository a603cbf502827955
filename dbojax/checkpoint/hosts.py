"""Exchange bytes between all processes. Restoring needs this; saving does not."""

from __future__ import annotations

import json
from typing import Any

import jax
import numpy as np
from jax.experimental import multihost_utils

from dbojax._helpers import _trees


def gather(value: Any) -> list[Any]:
    """Return the JSON value of each process."""
    if jax.process_count() == 1:
        return [value]
    text = np.frombuffer(json.dumps(value).encode(), np.uint8)
    lengths = multihost_utils.process_allgather(np.int32(len(text)))
    texts = multihost_utils.process_allgather(np.resize(text, lengths.max()))
    pairs = zip(texts, lengths, strict=True)
    return [json.loads(text[:length].tobytes()) for text, length in pairs]


def broadcast(content: bytes | None) -> bytes | None:
    """Return the content of the first process that has one; None if none has."""
    lengths = gather(None if content is None else len(content))
    if len(lengths) == 1 or not any(lengths):
        return content
    source = next(process for process, length in enumerate(lengths) if length)
    sends = source == jax.process_index()
    words = np.zeros(_trees.ceil_div(lengths[source], 4), np.uint32)
    if sends:
        words.view(np.uint8)[: lengths[source]] = np.frombuffer(
            content or b"", np.uint8
        )
    received = multihost_utils.broadcast_one_to_all(words, is_source=sends)
    return np.asarray(received).view(np.uint8)[: lengths[source]].tobytes()
