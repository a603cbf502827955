"""Restore the best save that the processes can put together. All of them call this."""

import collections
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._checkpoint import _forms, hosts, plan, store, trees
from dbojax._checkpoint._earlier import personal_states
from dbojax._checkpoint.manifest import (
    PYTHON,
    Entry,
    Leaf,
    Manifest,
    Part,
    Rows,
    as_block,
    as_bytes,
    checksum,
)
from dbojax._helpers import _check, _warnings
from dbojax.base import Tree
from dbojax.nodes._sites import gather


class Workers(NamedTuple):
    """Support for another number of workers than the saved one."""

    leaf: int  # position in the template of an array with one entry per worker
    # (tree with the rows of this process, which of its workers are copies) -> tree
    renew: Callable[[Tree, np.ndarray], Tree]


class _Faults(collections.defaultdict[int, list[str]]):
    """The reasons, by step, for which this process could not use saves."""

    def __init__(self) -> None:
        super().__init__(list)
        self.unread: list[tuple[int, str]] = []  # those that may pass

    def note(self, entry: Entry, error: Exception) -> None:
        reason = f"{entry.label} ({type(error).__name__}: {error})."
        if store.is_failed_read(error):
            self.unread.append((entry.step, reason))
        self[entry.step].append(reason)


def load(
    where: Any,
    entries: Sequence[Entry],
    like: Tree,
    *,
    workers: Workers | None = None,
    damage: Callable[[plan.Save], str | None] = lambda save: None,
    advice: str = "Use another directory to start from scratch.",
    template: Callable[[Sequence[Leaf]], Tree] | None = None,
) -> tuple[int, Tree] | None:
    """Return the step and the tree of the best usable save; None if there is no save.

    Args:
        where: the directory, for messages.
        entries: the parts that this process sees.
        like: template of the tree.
        workers: allows other numbers of workers, and saves that lack some.
        damage: says why a save cannot be used, with the same answer in all processes.
        advice: ends the error that is raised if no save is usable.
        template: replaces ``like``, given a save's leaves, if their shapes vary.

    Raises:
        OSError: if a better save could not be read. A run would overwrite that one.
    """
    if not any(gather(bool(entries))):
        return None
    faults = _Faults()
    parts = _opened(entries, faults)
    copies = _copies(parts, entries)
    for copy in copies:
        faults.setdefault(copy.manifest.step, [])
    while save := plan.choose(copies, partial=workers is not None):
        if fault := damage(save):
            faults[save.step].append(fault)
            copies = [copy for copy in copies if copy not in save.copies]
            continue
        like = template(save.leaves) if template else like
        like = _forms.as_saved(like, [str(leaf.name) for leaf in save.leaves])
        job = _job(where, save, like, workers)
        transfers = plan.transfers(save, job.wanted)
        blocks, failed = _read(parts, transfers, entries, faults)
        if not failed:
            _check_all_read(where, faults, save.step + (not save.missing()))
            _warn(where, faults, save)
            _receive(save, transfers, blocks)
            return save.step, _assembled(save, job, blocks, like, workers)
        copies = [copy for copy in copies if (copy.holder, copy.number) not in failed]
    _check_all_read(where, faults, 0)
    reasons = " ".join(_reason(step, faults) for step in sorted(faults, reverse=True))
    raise ValueError(f"No checkpoint in {where} is usable. {reasons} {advice}")


def _reason(step: int, faults: dict[int, list[str]]) -> str:
    if faults[step]:
        return f"The checkpoint at step {step} is damaged: {' '.join(faults[step])}"
    return (
        f"The checkpoint at step {step} lacks some arrays: start the hosts that hold "
        "them, or copy their directories here."
    )


def _warn(where: Any, faults: dict[int, list[str]], save: plan.Save) -> None:
    """Warn of later saves that were skipped, and of what this one lacks."""
    skipped = [step for step in faults if step > save.step]
    steps = sorted(skipped + [save.step] * bool(faults[save.step]), reverse=True)
    reasons = [_reason(step, faults) for step in steps]
    if save.missing():
        reasons.append("No save is complete, so workers that are lost start as copies.")
    if reasons:
        message = f"Restoring step {save.step} from {where}. {' '.join(reasons)}"
        _warnings.warn(message)


def _check_all_read(where: Any, faults: _Faults, first: int) -> None:
    """Raise if any process has failed to read a save from this step on."""
    own = [reason for step, reason in faults.unread if step >= first]
    if reasons := [reason for each in gather(own) for reason in each]:
        raise OSError(
            f"A checkpoint in {where} could not be read: {' '.join(reasons)} Try "
            "again. To resume from an earlier one, move it out of the directory."
        )


def _opened(entries: Sequence[Entry], faults: _Faults) -> dict[int, Part]:
    """Return the parts with intact manifests, by their positions in ``entries``."""
    parts = {}
    for number, entry in enumerate(entries):
        try:
            parts[number] = entry.open()
        except Exception as error:  # damaged files raise all kinds
            faults.note(entry, error)
    return parts


def _copies(parts: dict[int, Part], entries: Sequence[Entry]) -> list[plan.Copy]:
    """Return the parts of all processes; each distinct manifest is sent once."""
    texts = {number: part.manifest.dumps() for number, part in parts.items()}
    own = [[n, entries[n].serial, checksum(text.encode())] for n, text in texts.items()]
    listings = gather(own)
    earlier = {row[2] for rows in listings[: jax.process_index()] for row in rows}
    new = {key: texts[number] for number, _, key in own if key not in earlier}
    manifests = {
        key: Manifest.loads(text) for sent in gather(new) for key, text in sent.items()
    }
    return [
        plan.Copy(holder, number, serial, manifests[key])
        for holder, rows in enumerate(listings)
        for number, serial, key in rows
    ]


class _Job(NamedTuple):
    """The saved rows that make up the restored tree."""

    positions: list[int | None]  # of each leaf of the template in the save
    wanted: dict[int, Sequence[Rows]]  # saved leaf -> rows for each process
    copied: np.ndarray | None  # which workers of this process are copies, if any moved
    averaged: dict[str, int]  # name of a leaf whose nodes become equal -> their axis


def _job(where: Any, save: plan.Save, like: Tree, workers: Workers | None) -> _Job:
    """Check that a save fits the template, and select its rows."""
    positions, leaves = trees.match(like, save.leaves, where), trees.named(like)
    present, moves, counts, copied = save.present(), None, None, None
    if workers and (marker := positions[workers.leaf]) is not None:
        needed = list(map(np.asarray, trees.rows_needed(leaves[workers.leaf][1])))
        counts = len(present[marker]), len(leaves[workers.leaf][1])
        moves = _moves(where, save, marker, needed, counts)
        copied = moves.copied[needed[jax.process_index()]] if moves else None
    wanted, forms = {}, _forms.Forms(like)
    averaged = forms.averaged([str(leaf.name) for leaf in save.leaves])
    for (name, leaf), i in zip(leaves, positions, strict=True):
        if i is None:
            continue
        saved, rows = save.leaves[i], trees.rows_needed(leaf)
        dtype, shape = trees.describe(leaf)
        per_worker = moves and (*saved.shape[:1], *shape[:1]) == counts
        if forms.differ_in_rows(name, shape, saved.shape):
            shape, rows = saved.shape, [range(len(present[i]))] * len(rows)
        elif name in averaged:
            rows = [range(len(present[i]))] * len(rows)
        elif moves and per_worker and (shape != saved.shape or not present[i].all()):
            shape = saved.shape[:1] + shape[1:]
            rows = [moves.source[each] for each in rows]
        if dtype == "float32" and forms.is_widened(name, saved.dtype):
            dtype = saved.dtype
        _check_leaf(where, name, save, i, dtype, shape)
        there = present[i].all() or all(present[i][each].all() for each in rows)
        _check.that(there, f"{where} lacks rows of `{name}` at step {save.step}.")
        wanted[i] = rows
    return _Job(positions, wanted, copied, averaged)


def _moves(
    where: Any,
    save: plan.Save,
    marker: int,
    needed: list[np.ndarray],
    counts: tuple[int, int],
) -> plan.Moves | None:
    """Return how the workers move; None if they stay as they are."""
    old, new = counts
    alive = np.all([rows for rows in save.present() if len(rows) == old], axis=0)
    if old == new and alive.all():
        return None
    _check.that(alive.any(), f"{where} holds no whole worker at step {save.step}.")
    held = [np.flatnonzero(save.present(p)[marker]) for p in range(len(needed))]
    return plan.moves(np.flatnonzero(alive), held, needed)


def _check_leaf(
    where: Any, name: str, save: plan.Save, i: int, dtype: str, shape: tuple[int, ...]
) -> None:
    saved = save.leaves[i]
    if dtype == PYTHON:  # a counter is often 0 in the template, and later an array
        fits = True
    elif saved.dtype == PYTHON:
        value = save.copies[0].manifest.values[name]
        fits = np.asarray(value).dtype.kind == jnp.dtype(dtype).kind
    else:  # NumPy's strings have their length in their dtype
        kinds = {jnp.dtype(each).kind for each in (dtype, saved.dtype)}
        fits = dtype == saved.dtype or kinds == {"U"}
    _check.that(
        fits and shape == saved.shape,
        f"{where} holds `{name}` as {saved.dtype}{list(saved.shape)}, but this run has "
        f"{dtype}{list(shape)}. Use another checkpoint, or build the same model "
        "and optimizer.",
    )


def _read(
    parts: dict[int, Part],
    transfers: plan.Plan,
    entries: Sequence[Entry],
    faults: _Faults,
) -> tuple[dict[plan.Read, np.ndarray], set[tuple[int, int]]]:
    """Return the pieces that this process reads, and the damaged parts of all."""
    by_part = collections.defaultdict(list)
    for read in dict.fromkeys(transfers.sent + transfers.local):
        if read.holder == jax.process_index():
            by_part[read.number].append(read)
    blocks, failed = {}, []
    for number, reads in by_part.items():
        try:
            arrays = parts[number].read([read.position for read in reads])
            blocks.update(zip(reads, arrays, strict=True))
        except Exception as error:  # damaged files raise all kinds
            faults.note(entries[number], error)
            failed.append(number)
    everyone = enumerate(gather(failed))
    return blocks, {(holder, n) for holder, numbers in everyone for n in numbers}


def _receive(
    save: plan.Save, transfers: plan.Plan, blocks: dict[plan.Read, np.ndarray]
) -> None:
    """Add the pieces of other processes to ``blocks``, with one message from each."""
    for sender in sorted({read.holder for read in transfers.sent}):
        reads = [read for read in transfers.sent if read.holder == sender]
        content = None
        if sender == jax.process_index():
            content = b"".join(as_bytes(blocks[read]).data for read in reads)
        data = np.frombuffer(hosts.broadcast(content) or b"", np.uint8)
        for read in reads:
            leaf = save.leaves[read.leaf]
            entries = math.prod(stop - start for start, stop in read.box)
            own, data = np.split(data, [entries * jnp.dtype(leaf.dtype).itemsize])
            blocks[read] = as_block(own, leaf, read.box)


def _in_form(name: str, value: Any, like: Any, averaged: dict[str, int]) -> Any:
    """Return a leaf as the template has it: averaged, whole, or in rows."""
    dtype, shape = trees.describe(like)
    if dtype == "float32" and isinstance(value, np.ndarray):  # a tracker was narrower
        value = value.astype(dtype, copy=False)
    if name in averaged and np.ndim(value) > averaged[name]:
        value = personal_states.averaged(value, averaged[name])
    elif np.ndim(value) == len(shape):
        return value
    if np.ndim(value) > len(shape):
        value = _forms.merged(name, value)
    rows = trees.rows_needed(like)[jax.process_index()]
    return np.broadcast_to(value, shape)[np.asarray(rows, int)] if shape else value


def _assembled(
    save: plan.Save,
    job: _Job,
    blocks: dict[plan.Read, np.ndarray],
    like: Tree,
    workers: Workers | None,
) -> Tree:
    """Put the rows of this process together, and place them like the template."""
    process = jax.process_index()
    templates, structure = jax.tree.flatten(like)
    own = max(
        save.copies, key=lambda c: (c.holder == process, c.manifest.process == process)
    )
    by_leaf = collections.defaultdict(list)
    for read in sorted(blocks, key=lambda read: read.holder == process):  # own ones win
        by_leaf[read.leaf].append(read)

    def content(i: int) -> Any:
        leaf, rows = save.leaves[i], job.wanted[i][process]
        if leaf.dtype == PYTHON:
            return own.manifest.values[str(leaf.name)]
        if not leaf.shape:
            return np.array(blocks.pop(by_leaf[i][-1]))
        array = np.empty((len(rows), *leaf.shape[1:]), jnp.dtype(leaf.dtype))
        for read in by_leaf[i]:
            span, *others = (slice(*edges) for edges in read.box)
            block = blocks.pop(read)  # frees its memory
            if isinstance(rows, range):
                array[span, *others] = block
            else:
                inside = (span.start <= rows) & (rows < span.stop)
                array[inside, *others] = block[rows[inside] - span.start]
        return array

    contents = [
        leaf if i is None else _in_form(name, content(i), leaf, job.averaged)
        for i, (name, leaf) in zip(job.positions, trees.named(like), strict=True)
    ]
    if workers and job.copied is not None:
        renewed = workers.renew(structure.unflatten(contents), job.copied)
        contents = structure.flatten_up_to(renewed)
    leaves = [
        template if i is None else trees.placed(value, template)
        for i, value, template in zip(job.positions, contents, templates, strict=True)
    ]
    return trees.rebuilt(like, leaves, contents)
