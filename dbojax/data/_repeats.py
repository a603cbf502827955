"""Refuse a file that repeats the rows of others, unless chance explains it.

Rows are compared as features and label, so formats, notations, identifiers and the
names of the files play no role. The time is that of sorting one integer per row.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import scipy

from dbojax.data import tables
from dbojax.data._arrow import pa
from dbojax.data.datasets import Dataset


class File(NamedTuple):
    """Consecutive samples of one origin."""

    name: str
    size: int
    client: str = ""  # if the path names one


def check(parts: Sequence[Dataset], files: Sequence[File]) -> None:
    """Check the training and any test samples, which follow the order of ``files``."""
    if len(files) < 2:
        return
    hashes = np.concatenate([*map(_hashes, parts)])
    duplicates = np.count_nonzero(np.diff(np.sort(hashes)) == 0)
    if 4 * duplicates <= min(file.size for file in files):
        return
    rows = pa.array(hashes).dictionary_encode().indices.to_numpy()
    origins = np.repeat(np.arange(len(files)), [file.size for file in files])
    counts = scipy.sparse.csr_array((np.ones(len(rows), int), (origins, rows)))
    trains = origins[len(parts[0].labels) - 1] + 1
    suspects = _overlapping(counts), _copied(counts, files, trains)
    for suspect in (file for each in suspects for file in each):
        shared = _shared(counts, suspect)
        other, own = files[int(shared.argmax())], files[suspect]
        small, large = sorted([own, other], key=lambda file: file.size)
        raise ValueError(
            f"{large.name} repeats {shared.max()} of the {small.size} rows of "
            f"{small.name}, so test rows could be training rows. Keep each row in one "
            "place: move away copies, merged tables and all folds but one."
        )


def _hashes(data: Dataset) -> np.ndarray:
    """Return an integer for each sample. Copies in single precision get the same."""

    def bits(values: np.ndarray) -> np.ndarray:
        with np.errstate(over="ignore"):  # adding 0 turns -0 into 0
            return np.add(values, 0, dtype=np.float32, casting="unsafe").view(np.uint32)

    inputs = tables.Part(data.inputs, "inputs")
    factors = np.random.default_rng(0).integers(
        2**64, size=inputs.width + 1, dtype="u8"
    )
    if scipy.sparse.issparse(data.inputs):
        rows = data.inputs.tocsr()
        entries = bits(rows.data).astype("u8"), rows.indices, rows.indptr
        sums = [scipy.sparse.csr_array(entries, rows.shape) @ factors[1:]]
    else:
        sums = [
            np.einsum("ij,j", bits(block), factors[1:]) for _, block in inputs.blocks()
        ]
    return np.concatenate(sums) + factors[0] * bits(data.labels)


def _shared(counts: scipy.sparse.csr_array, file: int) -> np.ndarray:
    """Return how many rows of a file each other file has."""
    both = np.minimum(counts.data, counts[[file]].toarray()[0, counts.indices])
    shared = np.add.reduceat(both, counts.indptr[:-1])
    return np.where(np.arange(len(shared)) == file, 0, shared)


def _overlapping(counts: scipy.sparse.csr_array) -> Iterator[int]:
    """Yield the files of which a quarter recurs elsewhere, and not by chance.

    Independent rows coincide within a file at least as often as across files. So a
    binomial test compares the numbers of the two kinds of pairs. It uses only the rare
    rows, since the frequent ones occur everywhere.

    Args:
        counts: how often each file has each distinct row.
    """
    sizes, totals, held = counts.sum(1), counts.sum(0), counts.sign()
    surplus = totals - held.sum(0)  # repetitions within files
    across = held @ (1 * ((totals > 1) & (surplus == 0)))
    within = (counts - held) @ (1 * (surplus == 1))
    # Files that share no row may be more diverse than those that do.
    peers = held @ (totals - surplus - 1) > 0
    peers |= not within[peers].any()
    inner, outer = (sizes * (sizes - 1) / 2)[peers].sum(), sizes[peers].sum() - sizes
    for file in np.flatnonzero(4 * across > sizes).tolist():
        pairs, found = sizes[file] * outer[file], across[file]
        trials = found + within[peers].sum()
        chance = scipy.special.bdtrc(found - 1, trials, pairs / (pairs + inner))
        # A few rows give no significance. They count if nothing else occurs twice.
        is_whole = found == sizes[file] > 1 and totals.max() == 2 and not surplus.any()
        if chance * len(sizes) < 1e-3 or (
            is_whole and _shared(counts, file).max() == found
        ):
            yield file


def _copied(
    counts: scipy.sparse.csr_array, files: Sequence[File], trains: int
) -> Iterator[int]:
    """Yield files whose rows, or those of their client, all recur equally often.

    With few distinct rows, chance explains any overlap, but not equal counts. The twin
    is another file or client, or the rest of all files or of the first ``trains``.
    """
    factors = np.random.default_rng(0).integers(2**64, size=counts.shape[1], dtype="u8")
    digests = (counts.astype("u8") @ factors).astype(object)
    wholes = digests.sum() % 2**64, digests[:trains].sum() % 2**64
    for key in "name", "client":
        groups: dict[str, list[int]] = {}
        for number, file in enumerate(files):
            groups.setdefault(getattr(file, key), []).append(number)
        sums = [digests[group].sum() % 2**64 for group in groups.values()]
        seen = Counter(sums)
        for group, digest in zip(groups.values(), sums, strict=True):
            if seen[digest] > 1 or 2 * digest % 2**64 in wholes:
                own = counts[group].sum(0)
                # The probability that a random half of the pooled rows has them.
                chance = np.exp(_log_halves(own).sum() - _log_halves(own.sum()))
                if chance * len(sums) * (len(sums) - 1) / 2 < 1e-2:
                    yield group[0]


def _log_halves(count: np.ndarray) -> np.ndarray:
    """Return the logarithm of the binomial coefficient (2 count, count)."""
    return scipy.special.gammaln(2 * count + 1) - 2 * scipy.special.gammaln(count + 1)
