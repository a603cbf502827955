"""The notes of runs up to dbojax 0.15, which held digests and sums, not sketches."""

import math
from typing import Any

import jax
import numpy as np

from dbojax._checkpoint.run_identity import Identity, Subject
from dbojax._checkpoint.trajectories import GIVEN
from dbojax._helpers import _trees
from dbojax._tracing.fingerprint import digest
from dbojax.base import Tree

_SIGNS = np.tile([1.0, 0.5, -1.0, 0.25, -0.5], 2**13)
_OTHER = [math.inf] * 4 + [0.0]  # a sketch that is close to none


def upgraded(saved: Identity, ours: Identity, run: Subject, last: Tree) -> Identity:
    """Return earlier notes in today's form: with our sketches for all that agrees.

    ``last`` is the last batch before the saved step, if the host loads it.
    """
    (start,), is_data = ours["starts"], _has_data(saved, ours, run, last)
    is_method = saved["method"] == run.earlier_digest()
    return saved | {
        "version": saved.get("version", ""),
        "call": saved.get("call", ""),
        "data": ours["data"] if is_data else [_OTHER],
        "last_batch": [],
        "options": ours["options"],
        "starts": [start | dict.fromkeys(_other_leaves(saved, ours, run), _OTHER)],
        "methods": [],
        "last_method": ours["last_method"] if is_method else {"operations": ""},
        "trajectory": {},
    }


def _has_data(saved: Identity, ours: Identity, run: Subject, last: Tree) -> bool:
    if saved["data"] == digest(run.data):
        return saved.get("last_batch") == (digest(last) if last else None)
    if "sums" not in saved or saved["where"][1] * jax.process_count() > 1:
        # There are only the digests of what process 0 holds.
        sizes = (len(leaf.sharding.device_set) for leaf in jax.tree.leaves(run.state))
        drawn = digest(jax.random.normal(jax.random.key(0), (256,)))
        return bool(
            saved["where"][1:] != [jax.process_count(), max(sizes, default=1)]
            or saved.get("rounding") not in (None, drawn)
            or run.is_sampled
            or last
        )
    before, now = np.reshape(saved["sums"]["data"], (-1, 2)), _sums(run.data)
    if len(before) == len(now) and _close(before, now).all():
        return True
    # The samplers of 0.2 had other tables of rows.
    tables = [a.dtype == np.uint32 for a in run.data] if run.is_sampled else []
    return bool(tables and (_close(before[:, None], now).any(0) | tables).all())


def _other_leaves(saved: Identity, ours: Identity, run: Subject) -> list[str]:
    """Return the names of the variables that had another start."""
    sums = np.reshape(saved.get("sums", {}).get("start", []), (-1, 2))
    if not len(sums) or jax.process_count() > 1:
        return []
    before = dict(zip(saved["leaves"].items(), sums, strict=True))
    now = dict(zip(ours["leaves"].items(), _sums(run.state), strict=True))
    given = (leaf for leaf in before.keys() & now if GIVEN.match(leaf[0]))
    return [leaf[0] for leaf in given if not _close(before[leaf], now[leaf])]


def _sums(tree: Tree) -> np.ndarray:
    """Return the two sums over each leaf."""
    leaves = jax.tree.leaves(tree)
    sums = np.zeros((len(leaves), 2))
    for total, leaf in zip(sums, leaves, strict=True):
        entries = np.ravel(
            np.asarray(jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf)
        )
        for first in range(0, entries.size, _SIGNS.size):
            block = np.real(entries[first : first + _SIGNS.size]).astype(float)
            block[~np.isfinite(block)] = 0
            total += abs(block).sum(), block @ _SIGNS[: block.size]
    return sums


def _close(a: np.ndarray, b: np.ndarray) -> Any:
    """Compare pairs of sums up to rounding. The second sum may cancel.

    Some versions stored sums that are not finite, which agree with any.
    """
    return ~(abs(a - b) > 1e-3 * abs(a) + 1e-6 * a[..., :1]).any(-1)
