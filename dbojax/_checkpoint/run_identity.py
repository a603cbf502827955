"""The identity of a run: digests that show whether a checkpoint belongs to it."""

from __future__ import annotations

import ast
import os
import re
from importlib import import_module, metadata
from typing import Any

import jax
import numpy as np

from dbojax._checkpoint._earlier.batches import have_same_samples
from dbojax._checkpoint._forms import Forms
from dbojax._helpers import _check, _trees, _warnings
from dbojax._tracing.fingerprint import digest, named
from dbojax.base import State, Tree
from dbojax.nodes._sites import gather

FROM_SCRATCH = "Use another directory, or `resume=False` to start from scratch."
_ON_PURPOSE = (
    "To continue from its state on purpose, write `_, state = dbo.restore(directory, "
    "state)`, and run that state with a new directory. With `minimize`, start "
    "from the `x` and `y` that the earlier call returns"
)
# The leaves of a start that the user gave. A method's own depend on the environment.
_GIVEN = re.compile(r"state(\.(x|y|params)\b|[^.]*$)")
_NUMBER = re.compile(r"(\w+)=(-?\d+(?:\.\d+)?(?:e[+-]\d+)?)[,)\n]")
_LIBRARIES = "jaxlib", "optax", "flax", "equinox", "numpy", "scipy"
Identity = dict[str, Any]  # JSON; its keys are part of the checkpoint format


def version() -> str:
    """Return the version of dbojax."""
    return import_module("dbojax").__version__


def identity(
    method: str, key: jax.Array, state: State, data: Tree, sampled: bool = False
) -> Identity:
    """Return the identity of a run.

    Args:
        method: digest of the traced step.
        key: key of the run.
        state: the initial state.
        data: the batch, or the arrays that a sampler reads.
        sampled: whether a sampler draws the batches.
    """
    leaves = named(state).items()
    devices = max((len(leaf.sharding.device_set) for _, leaf in leaves), default=1)
    meshes = [
        str(a.sharding.mesh.shape) for _, a in leaves if hasattr(a.sharding, "mesh")
    ]
    versions = [d.version for n in _LIBRARIES for d in metadata.distributions(name=n)]
    return {
        "key": digest(key),
        "method": method,
        # If known, the same digest without the values of its constants, and those.
        "operations": None,
        "numbers": [],
        "call": "",  # of the method's factory, as it prints
        "data": digest(data),
        "start": digest(state),
        "where": [jax.__version__, jax.process_count(), devices],
        "host": [jax.devices()[0].device_kind, os.cpu_count(), *meshes[:1], *versions],
        "mesh": bool(meshes),
        "leaves": {name: f"{leaf.dtype} {leaf.shape}" for name, leaf in leaves},
        "version": version(),
        "rounding": digest(jax.random.normal(jax.random.key(0), (256,))),
        "sums": {"data": _sums(data), "start": _sums(state)},
        # Which arrays of the data are a sampler's tables of rows; None without a
        # sampler.
        "tables": [bool(a.dtype == np.uint32) for a in data] if sampled else None,
    }


def _sums(tree: Tree) -> list[float]:
    """Return two sums over each leaf; with several processes, return an empty list.

    On a processor that rounds differently, a digest changes, and the sums hardly do.
    """
    return [] if jax.process_count() > 1 else local_sums(tree)


def local_sums(tree: Tree) -> list[float]:
    """Return two sums over the part of each leaf that this process holds."""
    sums = []
    for leaf in jax.tree.leaves(tree):
        leaf = jax.random.key_data(leaf) if _trees.is_key(leaf) else leaf
        if not getattr(leaf, "is_fully_addressable", True):
            leaf = [shard.data for shard in leaf.addressable_shards]
        values = np.real(np.asarray(leaf)).astype(float).ravel()
        values[~np.isfinite(values)] = 0  # a missing cell must not hide the others
        signs = np.resize([1.0, 0.5, -1.0, 0.25, -0.5], values.shape)
        sums += [float(abs(values).sum()), float(values @ signs)]
    return sums


def check(
    where: Any, saved: Identity, ours: Identity, state: State, step: int, steps: int
) -> None:
    """Raise if a checkpoint is of another run. All processes call this.

    Args:
        where: the directory, for messages.
        saved: the notes of the checkpoint.
        ours: the identity of this run, with ``"last_batch"`` for this step.
        state: the initial state.
        step: of the checkpoint.
        steps: of the whole run.
    """
    own = [change for change, is_found in _changes(saved, ours).items() if is_found]
    changed = " and ".join(gather(own)[0])  # the notes are those of process 0
    # Newton's method saves each iteration as a stopped run, and continues from it.
    over, problem = step == steps or saved["stopped"], None
    if saved["key"] != ours["key"]:
        problem = "belongs to a run with another `key`"
    elif difference := _difference(saved, ours, state):
        problem = difference
    elif step > steps:
        problem = f"holds a run at step {step}, beyond num_steps={steps}"
    elif changed:
        problem = f"holds a run with {changed}. {_ON_PURPOSE}"
    _check.that(not problem, f"{where} {problem}. {FROM_SCRATCH}")
    if jax.process_index():
        return
    outcome = "Its stored result is used" if over else "It continues"
    is_unknown = _differ(saved, ours, "method") and not _is_alike(saved, ours)
    if is_unknown and (over or not _differ(saved, ours, "version", "where")):
        _warnings.warn(
            f"{where} holds a run that another version of dbojax "
            f"{'finished or stopped' if over else 'began'}, or other libraries or "
            f"devices. {outcome}, but may be of another method. {FROM_SCRATCH}"
        )
    elif saved["where"] == ours["where"] and not _same_first_step(saved, ours):
        _warnings.warn(
            f"{where} holds a run whose first step had other results: a solver outside "
            f"JAX has changed, or lacks a fixed seed. {outcome}. {FROM_SCRATCH}"
        )


def _differ(saved: Identity, ours: Identity, *names: str) -> bool:
    """Return whether any of these entries differs; earlier versions lack some."""
    return any(saved.get(name) != ours[name] for name in names)


def _changes(saved: Identity, ours: Identity) -> dict[str, bool]:
    """Return what differs, by more than other devices or versions explain."""
    if not _differ(saved, ours, "version", "where", "host", "rounding"):
        return {
            "another method": _differ(saved, ours, "method"),
            "other data": _differ(saved, ours, "data", "last_batch"),
            "another start": _differ(saved, ours, "start"),
        }
    return {
        "another method": _has_other_method(saved, ours),
        "other data": _has_other_data(saved, ours),
        "another start": _has_other_start(saved, ours),
    }


def _has_other_method(saved: Identity, ours: Identity) -> bool:
    """Compare the constants, or else the numbers that both calls pass by keyword."""
    if _is_alike(saved, ours):
        return not np.allclose(saved["numbers"], ours["numbers"], rtol=1e-4, atol=0)
    before, now = (dict(_NUMBER.findall(run.get("call", ""))) for run in (saved, ours))
    return any(float(before[name]) != float(now[name]) for name in before.keys() & now)


def _is_alike(saved: Identity, ours: Identity) -> bool:
    """Return whether the constants of both methods are comparable.

    Other devices and libraries may write the same method in other operations. Another
    version of dbojax may also have other constants, since it corrects defaults.
    """
    return ours["operations"] and not _differ(saved, ours, "version", "operations")


def _has_other_data(saved: Identity, ours: Identity) -> bool:
    if saved["data"] == ours["data"]:
        return _differ(saved, ours, "last_batch")
    if "sums" not in saved or saved["where"][1] * ours["where"][1] > 1:
        # There are only the digests of what process 0 holds.
        is_drawn = ours["tables"] or ours["last_batch"]
        return (
            saved["where"][1:] == ours["where"][1:]
            and saved.get("rounding") in (None, ours["rounding"])
            and not (is_drawn and _differ(saved, ours, "version"))
        )
    before, now = (np.reshape(run["sums"]["data"], (-1, 2)) for run in (saved, ours))
    if len(before) == len(now) and _close(before, now).all():
        return False
    return not (
        _differ(saved, ours, "version")
        and have_same_samples(_close(before[:, None], now), ours["tables"])
    )


def _has_other_start(saved: Identity, ours: Identity) -> bool:
    before, now = (
        dict(zip(run["leaves"].items(), np.reshape(sums, (-1, 2)), strict=False))
        for run in (saved, ours)
        for sums in [run.get("sums", {}).get("start", [])]
    )
    given = (leaf for leaf in before.keys() & now if _GIVEN.match(leaf[0]))
    return not all(_close(before[leaf], now[leaf]) for leaf in given)


def _close(a: np.ndarray, b: np.ndarray) -> Any:
    """Compare pairs of `local_sums` up to rounding. The second sum may cancel.

    Earlier versions stored sums that are not finite, which agree with any.
    """
    return ~(abs(a - b) > 1e-3 * abs(a) + 1e-6 * a[..., :1]).any(-1)


def _same_first_step(saved: Identity, ours: Identity) -> bool:
    """Compare what callbacks have computed, since no digest covers their code."""
    a, b = (np.reshape(run.get("first_step", []), (-1, 2)) for run in (saved, ours))
    if a.shape != b.shape or saved["method"] != ours["method"]:  # of another version
        return True
    rtol = 1e-4 if saved.get("rounding") == ours["rounding"] else 1e-2
    with np.errstate(invalid="ignore"):
        return not (abs(a - b) > rtol * a[:, :1]).any()


def _difference(saved: Identity, ours: Identity, state: State) -> str:
    """Describe a leaf of the checkpoint that restoring ``state`` cannot convert."""

    def shapes(run: Identity) -> dict[str, tuple[int, ...]]:
        kinds = run["leaves"].items()
        return {n: ast.literal_eval(kind[kind.rindex("(") :]) for n, kind in kinds}

    forms, old, new = Forms(state), shapes(saved), shapes(ours)
    other = forms.unmatched(old, new)
    other |= {n for n in old.keys() & new if forms.differ_in_rows(n, old[n], new[n])}
    # `loading.load` knows the conversions of earlier states, and refuses all else.
    if _differ(saved, ours, "version") and saved["mesh"] == ours["mesh"]:
        return ""
    old, new = saved["leaves"], ours["leaves"]
    names = [n for n in [*new, *old] if n not in other and old.get(n) != new.get(n)]
    if names and saved["mesh"] != ours["mesh"]:
        given = "`dbo.place(x, dbo.mesh(n))`" if saved["mesh"] else "one device"
        return f"was written {'on' if saved['mesh'] else 'without'} a mesh: use {given}"
    return next(
        (f"holds `{n}` as {old.get(n)}, but this run has {new.get(n)}" for n in names),
        "",
    )
