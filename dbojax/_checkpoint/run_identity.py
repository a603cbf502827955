"""The identity of a run: digests that show whether a checkpoint belongs to it."""

from __future__ import annotations

import ast
from importlib import import_module
from typing import Any

import jax
import numpy as np

from dbojax._checkpoint._forms import Forms
from dbojax._helpers import _trees, _warnings
from dbojax._tracing.fingerprint import digest, named
from dbojax.base import State, Tree

FROM_SCRATCH = "Use another directory, or `resume=False` to start from scratch."
Identity = dict[str, Any]  # JSON; its keys are part of the checkpoint format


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
    return {
        "key": digest(key),
        "method": method,
        "data": digest(data),
        "start": digest(state),
        "where": [jax.__version__, jax.process_count(), devices],
        "mesh": any(isinstance(a.sharding, jax.NamedSharding) for _, a in leaves),
        "leaves": {name: f"{leaf.dtype} {leaf.shape}" for name, leaf in leaves},
        "version": import_module("dbojax").__version__,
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
        signs = np.resize([1.0, 0.5, -1.0, 0.25, -0.5], values.shape)
        sums += [float(abs(values).sum()), float(values @ signs)]
    return sums


def check(where: Any, saved: Identity, ours: Identity, step: int, steps: int) -> None:
    """Raise if a checkpoint is of another run; warn if an unfinished run has changed.

    Args:
        where: the directory, for messages.
        saved: the notes of the checkpoint.
        ours: the identity of this run, with ``"last_batch"`` for this step.
        step: of the checkpoint.
        steps: of the whole run.
    """
    changed = [n for n in ("method", "data", "start") if not _agree(saved, ours, n)]
    if saved["last_batch"] != ours["last_batch"] and "data" not in changed:
        changed.append("data")
    over = step == steps or saved["stopped"]
    moved = saved["where"] != ours["where"]  # other devices round differently
    if jax.process_index() or (moved and not over):
        changed = []
    problem = None
    if saved["key"] != ours["key"]:
        problem = "belongs to a run with another `key`"
    elif saved["leaves"] != ours["leaves"]:
        problem = _difference(saved, ours)
    elif step > steps:
        problem = f"holds a run at step {step}, beyond num_steps={steps}"
    elif changed and over and not moved:
        problem = "holds a finished run of another method or other data"
    if problem:
        raise ValueError(f"{where} {problem}. {FROM_SCRATCH}")
    if changed:
        advice = (
            "The run continues from the checkpoint's state, with the new data and "
            f"method. {FROM_SCRATCH}"
        )
        if moved:
            advice = "This may be due to other devices. If not, use another directory."
        message = f"Changed since the checkpoint: {', '.join(changed)}. {advice}"
        _warnings.warn(message)
    elif over and saved["method"] != ours["method"] and not jax.process_index():
        _warnings.warn(
            f"{where} holds a run that another version of dbojax finished. Its result "
            f"is returned, but may be of another method. {FROM_SCRATCH}"
        )
    elif not (moved or jax.process_index() or _same_first_step(saved, ours)):
        outcome = "Its stored result is returned" if over else "It continues"
        _warnings.warn(
            f"{where} holds a run whose first step had other results: a solver outside "
            f"JAX has changed, or lacks a fixed seed. {outcome}. {FROM_SCRATCH}"
        )


def _same_first_step(saved: Identity, ours: Identity) -> bool:
    """Compare what callbacks have computed, since no digest covers their code."""
    a, b = (np.reshape(run.get("first_step", []), (-1, 2)) for run in (saved, ours))
    if a.shape != b.shape or saved["method"] != ours["method"]:  # of another version
        return True
    rtol = 1e-4 if saved.get("rounding") == ours["rounding"] else 1e-2
    with np.errstate(invalid="ignore"):
        return not (abs(a - b) > rtol * a[:, :1]).any()


def comparable(saved: Identity, ours: Identity, state: State) -> tuple[Identity, ...]:
    """Return both identities without the leaves that restoring ``state`` converts."""

    def shapes(run: Identity) -> dict[str, tuple[int, ...]]:
        kinds = run["leaves"].items()
        return {n: ast.literal_eval(kind[kind.rindex("(") :]) for n, kind in kinds}

    forms, old, new = Forms(state), shapes(saved), shapes(ours)
    other = forms.unmatched(old, new)
    other |= {n for n in old.keys() & new if forms.differ_in_rows(n, old[n], new[n])}
    if not other:
        return saved, ours
    return tuple(_with_leaves(a, a["leaves"].keys() - other) for a in (saved, ours))


def _with_leaves(run: Identity, names: set[str]) -> Identity:
    """Return an identity with only some leaves of the state."""
    leaves = {n: kind for n, kind in run["leaves"].items() if n in names}
    sums = dict(
        zip(run["leaves"], np.reshape(run["sums"]["start"], (-1, 2)), strict=False)
    )
    start = [f"{a:.3g}" for name in sorted(leaves) for a in sums.get(name, ())]
    return run | {
        "leaves": leaves,
        "start": start,
        "sums": run["sums"] | {"start": start and list(map(float, start))},
    }


def _agree(saved: Identity, ours: Identity, name: str) -> bool:
    """Return whether a run has the same method, data or start as its checkpoint."""
    if saved[name] == ours[name]:
        return True
    if name == "method":  # other versions write its equations in another way
        return saved.get("version") != ours["version"]
    if name == "data" and ours["tables"] and saved.get("version") == "0.2.0":
        return _same_samples(saved, ours)
    if saved.get("rounding") in (None, ours["rounding"]):
        return False
    before, now = saved["sums"][name], ours["sums"][name]
    return len(before) == len(now) and np.allclose(before, now, rtol=1e-3)


def _same_samples(saved: Identity, ours: Identity) -> bool:
    """Compare the data with those of version 0.2.0, whose samplers had other tables."""
    before, now = (np.reshape(run["sums"]["data"], (-1, 2)) for run in (saved, ours))
    rtol = 1e-12 if saved["rounding"] == ours["rounding"] else 1e-3
    return all(
        is_table or any(np.allclose(sums, old, rtol, equal_nan=True) for old in before)
        for sums, is_table in zip(now, ours["tables"], strict=False)  # no sums on hosts
    )


def _difference(saved: Identity, ours: Identity) -> str:
    """Describe how the state differs from the one in the checkpoint."""
    if saved["mesh"] != ours["mesh"]:
        given = "`dbo.place(x, dbo.mesh(n))`" if saved["mesh"] else "one device"
        return f"was written {'on' if saved['mesh'] else 'without'} a mesh: use {given}"
    old, new = saved["leaves"], ours["leaves"]
    name = next(name for name in [*new, *old] if old.get(name) != new.get(name))
    return f"holds `{name}` as {old.get(name)}, but this run has {new.get(name)}"
