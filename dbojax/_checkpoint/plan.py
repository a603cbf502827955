"""Decide which save is restored, and which process reads and sends which pieces.

All processes compute the same plan from the same manifests. Nothing here does I/O.
"""

import collections
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from dbojax._checkpoint.manifest import PYTHON, Box, Leaf, Manifest, Rows


class Copy(NamedTuple):
    """A part that a process can read. On a shared disk, all can read all parts."""

    holder: int  # the process
    number: int  # position in its listing
    serial: int  # higher if the part replaced another one
    manifest: Manifest


class Save(NamedTuple):
    """The parts that the processes of one run wrote at one step."""

    step: int
    leaves: tuple[Leaf, ...]
    copies: tuple[Copy, ...]

    def present(self, holder: int | None = None) -> list[np.ndarray]:
        """Return for each leaf which rows are whole, in all parts or a holder's."""
        boxes = collections.defaultdict(set)
        for copy in self.copies:
            if holder in (None, copy.holder):
                for piece in copy.manifest.pieces:
                    boxes[piece.leaf].add(piece.box)
        return [_present(leaf, boxes[i]) for i, leaf in enumerate(self.leaves)]

    def missing(self) -> float:
        """Return the largest fraction of the rows of a leaf that no process holds."""
        fractions = [1 - rows.mean() for rows in self.present() if len(rows)]
        return max(fractions, default=0.0)


def _present(leaf: Leaf, boxes: set[Box]) -> np.ndarray:
    if leaf.dtype == PYTHON or 0 in leaf.shape:
        return np.ones(leaf.shape[:1] or 1, bool)
    if not leaf.shape:
        return np.array([bool(boxes)])
    # The edges of the boxes cut the array into cells, which are covered or not.
    edges = [
        sorted({0, length}.union(*(box[axis] for box in boxes)))
        for axis, length in enumerate(leaf.shape)
    ]
    covered = np.zeros([len(cuts) - 1 for cuts in edges], bool)
    for box in boxes:
        spans = zip(edges, box, strict=True)
        covered[*(slice(*np.searchsorted(cuts, span)) for cuts, span in spans)] = True
    return np.repeat(covered.reshape(len(covered), -1).all(1), np.diff(edges[0]))


def choose(copies: Sequence[Copy], partial: bool) -> Save | None:
    """Return the latest complete save, or with ``partial`` the most complete one."""
    groups = collections.defaultdict(list)
    for copy in sorted(copies, key=lambda copy: -copy.serial):
        groups[copy.manifest.step, copy.manifest.group].append(copy)
    saves = [
        Save(step, group[0].manifest.leaves, tuple(group))
        for (step, _), group in groups.items()
    ]

    def rank(save: Save) -> tuple[float, int, int, int]:
        return -save.missing(), save.step, save.copies[0].serial, len(save.copies)

    best = max(saves, key=rank, default=None)
    return best if best and (partial or not best.missing()) else None


class Moves(NamedTuple):
    """The old worker that each new one continues."""

    source: np.ndarray  # (new workers,)
    copied: np.ndarray  # (new workers,), True if another one continues that worker


def moves(
    alive: np.ndarray, held: Sequence[np.ndarray], needed: Sequence[np.ndarray]
) -> Moves:
    """Assign the saved workers to new ones; they stay on their hosts where they can.

    Args:
        alive: the old workers whose state some process holds.
        held: for each process, the old workers that it holds.
        needed: for each process, its new workers.
    """
    source = np.full(1 + max(rows.max(initial=0) for rows in needed), -1)
    free = alive.tolist()
    for rows, there in zip(needed, held, strict=True):
        local = np.intersect1d(free, there).astype(int).tolist()
        for row, worker in zip(rows[source[rows] < 0], local, strict=False):
            source[row] = worker
            free.remove(worker)
    copied = np.zeros(len(source), bool)
    for row in np.flatnonzero(source < 0):
        copied[row] = not free
        source[row] = free.pop(0) if free else alive[row % len(alive)]
    return Moves(source, copied)


class Read(NamedTuple):
    """A piece that its holder reads."""

    holder: int
    number: int  # of the part, in the listing of the holder
    position: int  # in the pieces of the part
    leaf: int
    box: Box


class Plan(NamedTuple):
    """The pieces that give each process the rows that it wants."""

    local: list[Read]  # used by their holders
    sent: list[Read]  # broadcast by their holders, since another process lacks them


def transfers(save: Save, wanted: dict[int, Sequence[Rows]]) -> Plan:
    """Plan the reads; ``wanted[leaf][process]`` are rows of the saved leaf."""
    offers: dict[tuple[int, Box], dict[int, Read]] = collections.defaultdict(dict)
    # Host arrays, such as the position in a data set, may differ between processes.
    for copy in sorted(save.copies, key=lambda c: c.manifest.process != c.holder):
        for position, (leaf, box, _) in enumerate(copy.manifest.pieces):
            read = Read(copy.holder, copy.number, position, leaf, box)
            offers[leaf, box].setdefault(copy.holder, read)
    plan = Plan([], [])
    for (leaf, box), reads in offers.items():
        if leaf not in wanted:
            continue
        start, stop = box[0] if box else (0, 1)
        needy = [
            process
            for process, rows in enumerate(wanted[leaf])
            if isinstance(rows, range) or ((start <= rows) & (rows < stop)).any()
        ]
        plan.local.extend(reads[process] for process in needy if process in reads)
        if not reads.keys() >= set(needy):
            plan.sent.append(reads[min(reads)])
    return plan
