"""Save and restore the state of any training loop."""

import os

import jax
import numpy as np

from dbojax._checkpoint import listing, loading, paths, trees
from dbojax._checkpoint._earlier import formats
from dbojax._helpers import _check
from dbojax._transforms import workers as _workers
from dbojax.base import Tree
from dbojax.nodes._sites import gather


def save(
    folder: str | os.PathLike, step: int, tree: Tree, *, keep: int = listing.KEPT
) -> None:
    """Save a tree atomically; each process writes the arrays that it holds.

    No process waits for another, so each host can use its own disk. Checkpoints of
    later steps are moved to a subdirectory ``set-aside-*``, with a warning. Other files
    are never touched. With ``dbo.optim.local_updates``, save after an exchange.

    In format 3, each process commits a directory such as ``dbojax-run-STEP-RANK-of-N``
    through Orbax. Its ``manifest.json`` lists the name, dtype and shape of each leaf,
    and the position and SHA-256 of each piece. Member i of ``arrays.npz`` holds the
    bytes of piece i. ``dbo.run`` also writes ``history.csv``, and rejects a directory
    with a foreign file of that name.

    Format 1 (``state/STEP/``) and format 2 (``STEP-RANK.npz``) are still read, and a
    resumed run continues in format 3. This function's saves in format 2 have no leaf
    names, so their leaves are matched by position. Checkpoints of ``dbo.training`` are
    reused only with the same version of JAX.

    Args:
        folder: a directory, shared or not: a path, ``file://...`` or ``gs://...``.
        step: number of steps so far.
        tree: e.g. ``(params, state)``, a flax ``TrainState``, or ``(model, optimizer)``
            of nnx. Arrays, random keys, numbers and strings are saved. Functions and
            dtypes, such as those in an equinox model, come from the template of
            :func:`restore`. So do options such as a ``Namespace``, with a warning.
        keep: number of steps that the directory keeps. With several processes, keep at
            least 2, since a kill can leave the last one incomplete.

    Raises:
        ValueError: if a leaf has state that could not be restored: a random generator,
            an object that holds weights, or an array of objects.

    Examples:
        >>> import tempfile
        >>> directory = tempfile.mkdtemp()
        >>> save(directory, 10, {"w": jnp.ones(3)})
        >>> step, tree = dbo.restore(directory, {"w": jnp.zeros(3)})
        >>> step, tree["w"].tolist()
        (10, [1.0, 1.0, 1.0])
    """
    integer = np.ndim(step) == 0 and np.asarray(step).dtype.kind in "iu"
    message = f"`step` must be a non-negative integer, got {step!r}."
    _check.that(integer and step >= 0, message)
    _check.count(keep, "keep", "steps")
    listing.add(paths.resolve(folder), "save", *trees.snapshot(tree, int(step)), keep)


def restore(folder: str | os.PathLike, like: Tree) -> tuple[int, Tree]:
    """Return the latest complete save; in a directory without saves, 0 and ``like``.

    Leaves are matched by their paths in the tree, and weights that ``like`` shares stay
    shared. A damaged or incomplete save is skipped with a warning.

    All processes call this, each with its directory. A process reads its own files, and
    the others send what it lacks. So a new host may join with an empty directory, and
    the number of devices may differ.

    The number of workers of ``dbo.optim.local_updates`` may differ, too, if its channel
    has a server. Workers continue on their hosts, and a new one starts as a copy of
    another. If a host is lost and no save is complete, its workers are replaced so.
    The error feedback of a worker that leaves is dropped. To keep it, and with
    ``control_variates``, restore the saved number and call ``dbo.optim.resize``.

    Args:
        folder: the directory of :func:`save`, of ``dbo.run(checkpoint=)``, or of an
            interrupted ``dbo.training(folder=)``, whose tree is ``(params, state)``.
        like: the tree before the first step. The result has its placement.

    Returns:
        The number of steps, and a tree like ``like``.

    Raises:
        ValueError: if the save does not fit ``like``, or if there are saves and none is
            usable.
        OSError: if the disk or the bucket fails to read the latest save, which may be
            intact. Call again, or move that save away to get an earlier one.
    """
    directory = paths.resolve(folder)
    entries = listing.entries(directory)
    seen = {kind for kinds in gather([e.kind for e in entries]) for kind in kinds}
    kind = next((kind for kind in ("save", "run") if kind in seen), "training")
    entries = [entry for entry in entries if entry.kind == kind]
    if kind == "training":
        several = len({entry.step for entry in entries}) < len(entries)
        _check.that(
            not several and not formats.has_training_states(directory),
            f"{directory} holds states of several training runs, or of dbojax 0.2. "
            "Only `dbo.training` can tell them apart: call it as before.",
        )
    return loading.load(directory, entries, like, workers=_elastic(like)) or (0, like)


def _elastic(like: Tree) -> loading.Workers | None:
    """Return the workers of ``local_updates``, if their number may change."""
    structure = jax.tree.structure(like)
    positions = jax.tree.unflatten(structure, range(structure.num_leaves))
    for node in jax.tree.leaves(positions, is_leaf=_workers.is_resizable):
        if _workers.is_resizable(node):
            (marker,) = jax.tree.leaves(node.skipped)  # nnx wraps it in a variable
            return loading.Workers(marker, _workers.renewed)
    return None
