"""Exchange bytes between all processes. Restoring needs this; saving does not."""

import jax
import numpy as np
from jax.experimental import multihost_utils

from dbojax._helpers import _trees
from dbojax.nodes._sites import gather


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
