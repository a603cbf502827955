"""The error of a run with a NaN or an infinity."""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from dbojax._runner._suspects import Suspects
from dbojax._runner.history import History
from dbojax._tracing.fingerprint import named
from dbojax.base import Metrics, State, Tree
from dbojax.channels.gossip import has_copies

_STEP_SIZES = {
    "x": "`upper_step`",
    "y": "`lower_step`",
    "z": "`linear_step` (by default `lower_step`)",
}
_UNDER_RULE = (
    "Choose `bounds` within which, ends included, both objectives have finite "
    "derivatives and the lower one is strongly convex in y, or a field strongly "
    "monotone; check its sign. If you passed `upper_step`, a step size of y or a "
    "`momentum`, lower it."
)
_OF_SHAPE = (
    " Also check that g is smooth and strongly convex in y, without a kink or a saddle "
    "point."
)
_OF_GOSSIP = (
    " Compressed gossip diverges at any step size if its `gamma` is too large, so "
    "halve `gamma` first. With `momentum`, lower that, too."
)
# Small, since a term such as exp(x) soon makes all variables overflow in the same step.
_GROWN = 100


class DivergedError(FloatingPointError):
    """Error of a run with a NaN or an infinity."""

    history: History  # all rows, including those of the last chunk
    # The first step whose metrics are not finite, or the last of the chunk if only the
    # state is not.
    step: int
    quantity: str  # the column, e.g. `consensus_y`, or the leaf of the state


def faults(tree: Tree) -> np.ndarray:
    """Count the NaNs and the infinities of each floating-point leaf: (leaves, 2)."""
    leaves = [a for a in jax.tree.leaves(tree) if jnp.issubdtype(a.dtype, jnp.inexact)]
    if not all(leaf.is_fully_addressable for leaf in leaves):
        return _faults_of_processes(leaves)
    if all(map(_is_on_host, leaves)):  # NumPy reads them in place, without compiling
        return np.reshape([_faults_on_host(leaf) for leaf in leaves], (-1, 2))
    return np.asarray(_faults(leaves))


def _is_on_host(leaf: jax.Array) -> bool:
    return all(d.platform == "cpu" for d in leaf.devices())


def _faults_of_processes(leaves: list[jax.Array]) -> np.ndarray:
    """Count on each device; a sum for each leaf would cost as many round trips."""
    by_device = zip(*(leaf.addressable_shards for leaf in leaves), strict=False)
    own = np.sum([faults([shard.data for shard in each]) for each in by_device], 0)
    if all(leaf.is_fully_replicated for leaf in leaves):
        return own
    return multihost_utils.process_allgather(own.astype(np.int32)).sum(0)


def _faults_on_host(leaf: jax.Array) -> tuple[int, int]:
    values = np.asarray(leaf)
    if np.isfinite(values).all():
        return 0, 0
    return int(np.isnan(values).sum()), int(np.isinf(values).sum())


@jax.jit
def _faults(leaves: list[jax.Array]) -> jax.Array:
    return jnp.array([(jnp.isnan(a).sum(), jnp.isinf(a).sum()) for a in leaves])


def magnitudes(state: State, metrics: Tree, by_row: bool = False) -> dict[str, Tree]:
    """Return the largest finite magnitude in x, y and z of a bilevel method's state.

    Other steps, whose metrics are no `Metrics`, need not have the same step sizes.
    ``by_row`` gives a vector for each leaf, which needs no exchange between devices.
    """

    def of_leaf(leaf: jax.Array) -> jax.Array:
        finite = jnp.where(jnp.abs(leaf) < jnp.inf, jnp.abs(leaf), 0)
        return finite.max(tuple(range(by_row, leaf.ndim)), initial=0)

    def largest(variable: Tree) -> Tree:
        each = list(map(of_leaf, floats(variable).values()))
        return [jnp.zeros(()), *each] if by_row else jnp.array([0.0, *each]).max()

    names = _STEP_SIZES if isinstance(metrics, Metrics) else ()
    return {n: largest(getattr(state, n)) for n in names if hasattr(state, n)}


def over_own_rows(sizes: dict[str, Tree], axes: int) -> dict[str, np.ndarray]:
    """Return the `magnitudes` of this process's nodes; the first ``axes`` are kept."""

    def largest(each: list[jax.Array]) -> np.ndarray:
        own = (
            np.asarray(shard.data, float)
            for a in each
            for shard in a.addressable_shards
        )
        return np.max([a.max(tuple(range(axes, a.ndim)), initial=0) for a in own], 0)

    return {name: largest(each) for name, each in sizes.items()}


class Growth:
    """The `magnitudes` of a run, which show the variable that grew first."""

    def __init__(self) -> None:
        self.steps: list[np.ndarray] = []
        self.sizes: dict[str, list[np.ndarray]] = {}

    def record(self, before: Tree, each: Tree, steps: np.ndarray, measure: int) -> None:
        """Keep the magnitudes at the start, and after the measured steps of a chunk."""
        if not self.steps:
            self.steps = [steps[:1] - 1]
            self.sizes = {name: [np.asarray(a)[None]] for name, a in before.items()}
        measured = steps % measure == 0
        self.steps.append(steps[measured])
        for name, sizes in each.items():
            self.sizes[name].append(np.asarray(sizes)[measured])

    def advice(self, failed: int, has_steps: bool = True) -> str | None:
        """Name the variables that grew first, unless the run singles out none."""
        steps = np.concatenate(self.steps)
        onsets = {
            name: onset
            for name, sizes in self.sizes.items()
            if (onset := _onset(np.concatenate(sizes)[steps <= failed]))
        }
        row = min((at for at, _ in onsets.values()), default=0)
        factors = {name: factor for name, (at, factor) in onsets.items() if at == row}
        # Within one step, a variable that grows drags the others along.
        first = [n for n in sorted(factors) if factors[n] > max(factors.values()) / 10]
        if len(first) in (0, len(self.sizes)):
            return None
        names, sizes = " and ".join(first), " and ".join(_STEP_SIZES[n] for n in first)
        grew = f"{names} grew first, {_GROWN}-fold by step {steps[row]}."
        lower = f"Lower {sizes}, or in `compose` the learning rate of {names}."
        if first != ["x"]:
            lower += _OF_SHAPE
        return f"{grew} {lower}" if has_steps else grew


def _onset(sizes: np.ndarray) -> tuple[int, float] | None:
    """Return the row from which a variable grew until the failure, and by how much.

    Each size is compared with that after half as many steps. So a variable that has
    settled at a large value does not count.
    """
    factors = sizes / np.maximum(1, sizes[np.arange(len(sizes)) // 2])
    grown = factors > _GROWN
    if not grown[-1]:  # the last row may have no finite entry
        grown = grown[:-1]
    if not grown[-1:].any():
        return None
    row = int(np.flatnonzero(~grown)[-1]) + 1
    return row, float(factors[row])


def is_stuck(rows: Mapping[str, np.ndarray]) -> bool:
    """Return whether all hypergradients of a chunk were replaced by zeros."""
    names = "ok", "error", "hypergrad_norm"
    if not set(names) <= set(rows):
        return False
    ok, error, norm = (rows[name][~np.isnan(rows[name])] for name in names)
    return len(ok) > 0 and not ok.any() and not norm.any() and bool((error == 1).all())


def diverged(
    state: State,
    rows: dict[str, Any],
    history: History,
    growth: Growth,
    folder: Any,
    suspects: Suspects | None,
) -> DivergedError:
    """Return the error that names the first non-finite value of a chunk."""
    if is_stuck(rows):
        rows = rows | {"hypergrad_norm": np.full(len(rows["step"]), np.nan)}
    measured, steps = rows["step"] % history.measure == 0, rows["step"]
    faults = [
        (int(step), name)
        for name, column in History(rows).to_dict().items()
        for step in steps[measured & ~np.isfinite(column)][:1]
    ]
    if not faults:  # an infinity may be a constant, so a NaN is the better evidence
        faults = [
            (int(steps[-1]), name)
            for is_fault in (jnp.isnan, jnp.isinf)
            for name, leaf in floats(state).items()
            if is_fault(leaf).any()
        ]
    step, quantity = min(faults, key=lambda pair: pair[0])
    kept = f" The last checkpoint is in {folder.path}." if folder else ""
    if "progress_pace" in rows:  # of C²DFB+ and EF-SOBA+
        advice = f"{growth.advice(step, has_steps=False) or ''} {_UNDER_RULE}".strip()
    else:
        advice = growth.advice(step)
        if not advice:
            advice = "Lower the step sizes. A schedule below 0 gives NaN."
            advice += _OF_SHAPE if "y" in growth.sizes else ""
        if step > 1 and has_copies(state):
            advice += _OF_GOSSIP
    if step == 1:
        advice = (
            "Check the start and the batches: a derivative of an objective may not be "
            f"finite there, like that of `jnp.sqrt` at 0. {advice}"
        )
    if suspects:
        advice = suspects.advice(step, advice)
    error = DivergedError(
        f"`{quantity}` is not finite from step {step} on.{kept} {advice} The page "
        '"Troubleshooting" lists other causes.'
    )
    error.history, error.step, error.quantity = history, step, quantity
    return error


def floats(tree: Tree) -> dict[str, jax.Array]:
    """Return the floating-point leaves by name."""
    leaves = named(tree).items()
    return {n: leaf for n, leaf in leaves if jnp.issubdtype(leaf.dtype, jnp.inexact)}
