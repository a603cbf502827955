"""Read the checkpoints of formats 1 (dbojax 0.1) and 2 (dbojax 0.2).

- ``state/STEP/``: an Orbax checkpoint of ``run``, with items ``state`` and ``meta``.
- ``STEP-PROCESS.npz``: a part of ``dbo.save``; with ``run-STEP.json``, one of ``run``.
- 64 hexadecimal digits: a state of ``training``; with ``.back``, its backward pass.

A user's file may have such a name, too. It is listed only if its content is ours or
unreadable, and only in the first case may it be moved or deleted.
"""

import ast
import functools
import json
import math
import re
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from etils import epath

from dbojax._checkpoint import store
from dbojax._checkpoint.manifest import (
    Entry,
    Leaf,
    Manifest,
    Part,
    Piece,
    as_block,
    whole,
)
from dbojax._tracing.fingerprint import digest

_NUMBER = r"(0|[1-9][0-9]*)"
_KEY_WORDS = {"key<fry>": 2, "key<rbg>": 4, "key<urbg>": 4}


def entries(children: Sequence[epath.Path]) -> list[Entry]:
    """Return the parts among the children of a directory."""
    listed = []
    for path in children:
        if match := re.fullmatch(rf"{_NUMBER}-{_NUMBER}\.npz", path.name):
            listed += _npz_entry(path, int(match[1]), int(match[2]))
        elif path.name == "state" and path.is_dir():
            for step in sorted(path.iterdir()):
                listed += _orbax_entry(step)
    return listed


def has_training_states(directory: epath.Path) -> bool:
    """Return whether a directory has files that ``training`` named by their digests."""
    names = [path.name for path in directory.iterdir()] if directory.exists() else []
    return any(re.fullmatch(r"[0-9a-f]{64}", name) for name in names)


def _npz_entry(path: epath.Path, step: int, process: int) -> Iterator[Entry]:
    notes = path.with_name(f"run-{step}.json")
    kind = "run" if notes.exists() else "save"
    opened = functools.partial(_open_npz, path, process, notes)
    try:
        with store.archive(path) as members:
            if "meta" not in members or members["meta"].dtype != np.uint8:
                return
        opened()
        owned = (path, notes) if kind == "run" else (path,)
    except Exception:  # damaged files raise all kinds; opening it again reports them
        owned = ()
    yield Entry(kind, step, owned, path.name, opened)


def _open_npz(path: epath.Path, process: int, notes_path: epath.Path) -> Part:
    with store.archive(path) as members:
        step, group, held = json.loads(members["meta"].tobytes())
    leaves = [Leaf(None, dtype, tuple(shape)) for dtype, shape, _ in held]
    positions, notes = range(len(held)), {}
    if notes_path.exists():
        notes = json.loads(notes_path.read_text("utf-8"))
        leaves = _run_leaves(notes)
        positions = sorted(_stored(leaves), key=str)  # the keys of a dictionary
    pieces, spans = [], []  # the member of each piece, and its rows there
    for member, (i, (_, shape, blocks)) in enumerate(zip(positions, held, strict=True)):
        first = 0
        for start, stop in blocks:
            box = ((start, stop), *whole(shape[1:])) if shape else ()
            pieces.append(Piece(i, box))
            spans.append((str(member), first, first + stop - start))
            first += stop - start

    def read(wanted: Sequence[int]) -> list[np.ndarray]:
        arrays = []
        with store.archive(path) as members:  # zip checks a CRC
            for position in wanted:
                (i, box, _), (member, first, stop) = pieces[position], spans[position]
                leaf = leaves[i]
                _check_dtype(leaf)
                row = math.prod(leaf.shape[1:]) * jnp.dtype(leaf.dtype).itemsize
                data = members[member][first * row : stop * row]
                arrays.append(as_block(data, leaf, box))
        return arrays

    group = digest(group, repr(leaves))
    return Part(
        Manifest(step, process, group, tuple(leaves), tuple(pieces), {}, notes), read
    )


def _check_dtype(leaf: Leaf) -> None:
    if leaf.dtype == "object":
        raise ValueError("It holds the address of a Python object, not its value.")


def _run_leaves(notes: dict[str, Any]) -> list[Leaf]:
    """Return the leaves of the state from texts such as ``float32 (4, 3)``."""
    leaves = []
    for name, text in notes["leaves"].items():
        dtype, _, shape = text.partition(" ")
        shape = ast.literal_eval(shape)
        if dtype in _KEY_WORDS:
            dtype, shape = "uint32", (*shape, _KEY_WORDS[dtype])
        leaves.append(Leaf(name.removeprefix("state"), dtype, shape))
    return leaves


def _stored(leaves: Sequence[Leaf]) -> list[int]:
    """Return the positions of the leaves that ``run`` saved: those with entries."""
    return [i for i, leaf in enumerate(leaves) if 0 not in leaf.shape]


def _orbax_entry(path: epath.Path) -> Iterator[Entry]:
    if not re.fullmatch(_NUMBER, path.name) or not (path / "meta").is_dir():
        return
    try:
        notes = json.loads((path / "meta/metadata").read_text("utf-8"))
        if not {"digest", "method", "leaves"} <= notes.keys():
            return
        owned = (path,)
    except Exception:  # damaged files raise all kinds; opening it again reports them
        owned = ()
    opened = functools.partial(_open_orbax, path)
    yield Entry("run", int(path.name), owned, f"state/{path.name}", opened)


def _open_orbax(path: epath.Path) -> Part:
    notes = json.loads((path / "meta/metadata").read_text("utf-8"))
    if notes.pop("digest") != digest(json.dumps(notes, sort_keys=True)):
        raise ValueError("The metadata do not match their checksum.")
    leaves = _run_leaves(notes)
    pieces = tuple(Piece(i, whole(leaves[i].shape)) for i in _stored(leaves))

    def read(wanted: Sequence[int]) -> list[np.ndarray]:
        state = _orbax_arrays(path / "state", [str(piece.leaf) for piece in pieces])
        if notes["content"] not in (None, digest(state)):
            raise ValueError("The state does not match its checksum.")
        return [state[str(pieces[position].leaf)] for position in wanted]

    step = int(path.name)
    return Part(Manifest(step, 0, "orbax", tuple(leaves), pieces, {}, notes), read)


def _orbax_arrays(path: epath.Path, names: list[str]) -> dict[str, np.ndarray]:
    """Read whole arrays in this process alone."""
    import orbax.checkpoint as ocp

    process = jax.process_index()
    alone = ocp.options.MultiprocessingOptions(
        primary_host=process, active_processes={process}
    )
    kinds = dict.fromkeys(names, ocp.RestoreArgs(restore_type=np.ndarray))
    handler = ocp.PyTreeCheckpointHandler(multiprocessing_options=alone)
    arrays = handler.restore(path, args=ocp.args.PyTreeRestore(restore_args=kinds))
    return {name: np.asarray(arrays[name]) for name in names}
