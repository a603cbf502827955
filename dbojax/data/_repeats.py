"""Refuse repeated rows that leak into the test data, unless chance explains them.

Rows are compared as features and label, so formats, notations, identifiers and the
names of the files play no role. The time is that of sorting one integer per row.
"""

import math
from collections.abc import Iterator, Sequence

import numpy as np
import scipy

from dbojax.data import tables
from dbojax.data._arrow import pa
from dbojax.data._contents import coded
from dbojax.data.datasets import Dataset

_MOST_SUSPECTS = 16  # of each test; each costs a pass over the rows


def check(
    parts: Sequence[Dataset],
    files: Sequence[tuple[str, int]],
    clients: Sequence[np.ndarray] = (),
) -> None:
    """Check the training and any test samples.

    Args:
        parts: the samples.
        files: the name and the number of samples of each file, in their order.
        clients: of each sample, for the first parts.
    """
    if len(files) < 2 and not clients:
        return
    features = np.concatenate([*map(_hashes, parts)])
    labels = _bits(np.concatenate([part.labels for part in parts]))
    keys = features + np.uint64(0x9E3779B97F4A7C15) * labels, features
    duplicates = np.count_nonzero(np.diff(np.sort(keys[0])) == 0)
    names, sizes = zip(*files, strict=True)
    trains = len(parts[0].labels)
    if len(files) > 1 and 4 * duplicates > min(sizes):
        _compare(keys, trains, names, np.repeat(np.arange(len(files)), sizes), True)
    if clients and duplicates:
        unnamed = np.full(len(labels) - sum(map(len, clients)), "", object)
        names, origins = coded(np.concatenate([*clients, unnamed]))
        names = [f"client {str(name)!r}" if name else "the test set" for name in names]
        _compare(keys, trains, names, origins, False)


def _compare(
    keys: Sequence[np.ndarray],
    trains: int,
    names: Sequence[str],
    origins: np.ndarray,
    in_part: bool,
) -> None:
    """Check that no origin, a file or a client, repeats others.

    Args:
        keys: an integer for each sample, and one for its features.
        trains: the number of training samples, which come first.
        names: of the origins.
        origins: the number of each sample's origin.
        in_part: also look for partial overlaps, which many small clients may have.
    """
    codes = [pa.array(key).dictionary_encode().indices.to_numpy() for key in keys]
    rows, features = (
        scipy.sparse.csr_array((np.ones(len(own), int), (origins, own)))
        for own in codes
    )
    sizes = rows.sum(1)
    # Without test data, any row may be drawn as a test row.
    tested = np.isin(np.arange(len(names)), origins[trains % len(origins) :])
    tests = (_overlapping(rows) if in_part else ()), _copied(rows, codes[0], trains)
    for suspects in tests:
        for own in sorted(suspects, key=lambda k: not tested[k])[:_MOST_SUSPECTS]:
            shared = _repeated(rows, features, own) * (tested | tested[own])
            if shared.any():
                other = int(shared.argmax())
                small, large = sorted([own, other], key=lambda origin: sizes[origin])
                raise ValueError(
                    f"{names[large]} repeats {shared.max()} of the {sizes[small]} rows "
                    f"of {names[small]}, so test rows could be training rows. Remove "
                    "copies, merged tables and all folds but one, or give test data "
                    "that no other file repeats."
                )


def _repeated(
    rows: scipy.sparse.csr_array, features: scipy.sparse.csr_array, own: int
) -> np.ndarray:
    """Return how many rows of a suspect each origin repeats.

    Peers have its features with other labels, as annotators do, or sites that share a
    calendar. They are no copies, and nor is an origin that may be a peer by chance.
    """
    shared, alike = _shared(rows, own), _shared(features, own)
    # Other labels show no design if the suspect has as many such conflicts.
    peers = alike - shared > rows[[own]].nnz - features[[own]].nnz
    if 4 * alike[peers].sum() <= rows[[own]].sum():
        return shared
    agreement = shared[peers].sum() / alike[peers].sum()
    return shared * ~peers * (agreement**alike * math.comb(len(peers), 2) < 1e-2)


def _bits(values: np.ndarray) -> np.ndarray:
    """Return numbers as integers. Copies in single precision get the same."""
    with np.errstate(over="ignore"):  # adding 0 turns -0 into 0
        return np.add(values, 0, dtype=np.float32, casting="unsafe").view(np.uint32)


def _hashes(data: Dataset) -> np.ndarray:
    """Return an integer for the features of each sample."""
    inputs = tables.Part(data.inputs, "inputs")
    factors = np.random.default_rng(0).integers(2**64, size=inputs.width, dtype="u8")
    if scipy.sparse.issparse(data.inputs):
        rows = data.inputs.tocsr()
        entries = _bits(rows.data).astype("u8"), rows.indices, rows.indptr
        return scipy.sparse.csr_array(entries, rows.shape) @ factors
    return np.concatenate(
        [np.einsum("ij,j", _bits(block), factors) for _, block in inputs.blocks()]
    )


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


def _copied(counts: scipy.sparse.csr_array, rows: np.ndarray, trains: int) -> list[int]:
    """Return the origins whose rows all recur equally often in a twin.

    With few distinct rows, chance explains any overlap, but not equal counts. The twin
    is another origin, or the rest of all ``rows`` or of the first ``trains``.
    """
    factors = np.random.default_rng(0).integers(2**64, size=counts.shape[1], dtype="u8")
    digests = counts.astype("u8") @ factors
    wholes = factors[rows].sum(), factors[rows[:trains]].sum()
    _, kinds, seen = np.unique(digests, return_inverse=True, return_counts=True)
    has_twin = (seen[kinds] > 1) | np.isin(2 * digests, wholes)
    # The probability that a random half of the pooled rows has them.
    ways = np.add.reduceat(_log_halves(counts.data), counts.indptr[:-1])
    chance = np.exp(ways - _log_halves(counts.sum(1))) * math.comb(len(digests), 2)
    suspects = np.flatnonzero(has_twin & (chance < 1e-2))
    return suspects[np.argsort(chance[suspects], kind="stable")].tolist()


def _log_halves(count: np.ndarray) -> np.ndarray:
    """Return the logarithm of the binomial coefficient (2 count, count)."""
    return scipy.special.gammaln(2 * count + 1) - 2 * scipy.special.gammaln(count + 1)
