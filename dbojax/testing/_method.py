"""Judge a whole method by where it ends on a problem with a known solution."""

from collections.abc import Callable
from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _trees
from dbojax._runner import run
from dbojax.base import Algorithm, Problem, State, Tree
from dbojax.testing import _problem

_DIVERGED = 1e3  # the solutions have entries near 1
_NOISE = 0.2  # relative scatter of the iterates, up to which their average counts


def check_method(
    build: Callable[[Problem], Algorithm],
    n: int = 6,
    *,
    kind: Literal["shared", "personal", "single_level"] = "shared",
    steps: int = 4000,
    error: float = 0.01,
    seed: int = 0,
) -> None:
    """Check that a method finds the solution of a small non-IID problem.

    x and y are vectors of 6 and 10 entries, which start at zero. Each step gets all
    data, as a ``dbo.Batch``. The Hessians of g have eigenvalues from 0.5 to 2, and
    those of F are similar. These step sizes suit the problem:

    - ``optax.sgd(0.02)`` for x, and ``optax.sgd(0.05)`` for y and z. Over compressed
      gossip, halve them, and take ``gamma=0.3`` with ``top_k(0.3)``.
    - ``optax.adam(0.01)``, where Adam is right.
    - ``optax.cosine_decay_schedule(0.02, 4000)`` for plain diffusion, whose bias is
      proportional to its step size.

    A penalty has a bias of about its inverse, so give it a weight of 200. An inner
    solver needs 30 steps of size 0.5.

    A method passes if, at every node, x and y of ``method.solution`` are near the
    solution, on average over the last quarter of the run or throughout its last
    hundredth. If the iterates are noisy, as with ``participants`` or ``random_k``, the
    tolerance grows by three standard errors of that average, up to ten times ``error``;
    more ``steps`` make the check sharper. It does not test minibatches, constraints, or
    the count of bytes.

    Args:
        build: ``problem -> method``, for n nodes.
        n: number of nodes.
        kind: "shared" if one y minimizes the mean of g, "personal" if each node has its
            own y, or "single_level" to judge only a shared y, at the method's x.
        steps: number of steps, at least 100.
        error: tolerance for the distance from the solution, relative to its norm.
        seed: random seed of the problem and of the run.

    Raises:
        AssertionError: if the run diverged, still moves, or rests at a wrong point. The
            message says which, and names the variable.

    Examples:
        >>> def build(problem, upper_step=0.02):
        ...     return dbo.algorithms.ef_soba(
        ...         problem, compressor=dbo.compressors.top_k(0.3),
        ...         upper_step=upper_step, lower_step=0.05)
        >>> check_method(build)
        >>> check_method(lambda problem: build(problem, 1e-4))
        Traceback (most recent call last):
        AssertionError: x still moves after 4000 steps, ...
    """
    _check.function(build, "build", "problem", advice="Write `lambda problem: ...`.")
    _check.count(n, "n")
    _check.count(steps, "steps", "steps")
    _check.that(steps >= 100, f"`steps` must be at least 100, got {steps}.")
    _check.positive(error, "error")
    kinds = "shared", "personal", "single_level"
    _check.that(kind in kinds, f"`kind` must be one of {kinds}, got {kind!r}.")
    method, data = build(_problem.PROBLEM), _problem.drawn(n, seed)
    _check.kind(method, Algorithm, "build(problem)", "dbo.algorithms.compose(...)")
    try:
        paths = _paths(method, data, steps, seed)
    except (ValueError, TypeError) as failure:
        failure.add_note(f"`check_method` ran {n} nodes. Pass `n` for another number.")
        raise
    if fault := _divergence(paths):
        raise AssertionError(fault)
    if fault := _miss(paths, data, kind, error):
        for other in kinds[:2] if paths["x"].any() else kinds[2:]:
            if not _miss(paths, data, other, error):
                fault += f' The method solves the problem of `kind="{other}"`.'
        raise AssertionError(fault)


def _paths(
    method: Algorithm, data: _problem.Data, steps: int, seed: int
) -> dict[str, np.ndarray]:
    """Return x and y after each step, (steps, rows, entries), and the norms of a z."""

    def step(key: jax.Array, state: State, batch: Tree) -> tuple[State, Tree]:
        state, _ = method.step(key, state, batch)
        x, y = method.solution(state)
        z = getattr(state, "z", ())
        size = _trees.norm(z) if jax.tree.leaves(z) and z is not y else jnp.zeros(())
        return state, {"x": jnp.atleast_2d(x), "y": jnp.atleast_2d(y), "z": size}

    n = len(data.shift)
    start = method.init(jnp.zeros((n, _problem.X)), jnp.zeros((n, _problem.Y)))
    key, batch = jax.random.key(seed), _problem.batch_of(data)
    _, history = run(step, key, start, batch, steps, stop_on_nonfinite=False)
    return {name: history[name] for name in "yzx"}


def _divergence(paths: dict[str, np.ndarray]) -> str | None:
    """Name the first of the variables that end huge or not finite."""
    onsets = {}
    for name, path in paths.items():
        is_fine = abs(path).reshape(len(path), -1).max(1) < _DIVERGED
        if not is_fine[-1]:
            onsets[name] = 1 + int(is_fine.argmin())
    if not onsets.keys() - {"z"}:
        return None
    name = min(onsets, key=onsets.__getitem__)
    return (
        f"The run diverged, first in {name}, by step {onsets[name]}. Lower its step "
        "size or the `gamma` of compressed gossip, and check the sign of its direction."
    )


def _miss(
    paths: dict[str, np.ndarray], data: _problem.Data, kind: str, error: float
) -> str | None:
    """Describe the variables that miss the solution; y is judged at the method's x."""
    data = data if kind == "personal" else _problem.pooled(data)
    best, steps = _problem.upper_solution(data), len(paths["x"])
    names = "y" if kind == "single_level" else "yx"

    def goals(last: int) -> dict[str, np.ndarray]:
        x = paths["x"][-last:].mean((0, 1))
        return {"x": best[None], "y": _problem.lower_solution(data, x)}

    last = steps // 100
    if all(_error(paths[v][-last:], goals(last)[v]).max() <= error for v in names):
        return None
    faults = {v: _fault(v, paths[v], goals(steps // 4)[v], error) for v in names}
    if "rests" in faults.get("x", "") and not faults["y"]:
        faults["x"] += (
            " y is right for this x, so check the directions and strategies of x and "
            "z, and the length of any inner solver."
        )
    return " ".join(filter(None, faults.values()))


def _error(rows: np.ndarray, goal: np.ndarray) -> np.ndarray:
    """Return the largest relative distance of any node from its goal."""
    return (np.linalg.norm(rows - goal, axis=-1) / np.linalg.norm(goal, axis=-1)).max(
        -1
    )


def _fault(name: str, path: np.ndarray, goal: np.ndarray, error: float) -> str:
    """Describe the last quarter of a path, unless it is at its goal."""
    late = path[-(len(path) // 4) :]
    mean, (first, second) = late.mean(0), np.array_split(late, 2)

    def size(change: np.ndarray) -> float:
        return float(_error(goal + change, goal).mean())

    gap, scatter = size(mean - goal), size(late - mean)
    drift = size(second.mean(0) - first.mean(0))
    # Second differences of the means of eight blocks leave out a steady move.
    blocks = [block.mean(0) for block in np.array_split(late, 8)]
    noise = size(np.diff(blocks, 2, axis=0)) / (6 * 8) ** 0.5
    error = min(error + 3 * noise, 10 * error)
    target = "y*(x)" if name == "y" else "the solution"
    where = f"{100 * gap:.3g} % from {target}, where {100 * error:.3g} % are allowed"
    moves = f"{name} still moves after {len(path)} steps"
    if scatter > max(_NOISE, 2 * drift):
        return f"{moves}: it oscillates by {100 * scatter:.3g} %. Lower the step sizes."
    if gap <= error:
        return ""
    # A variable that crawls moves little beside its gap, but not beside its way so far.
    is_bias = gap > 1.5 * error and drift < 4 * noise
    if not is_bias and drift > min(0.2 * gap, 0.03 * size(mean)):
        cure = (
            "its noise needs more" if scatter > 2 * drift else "raise its step size or"
        )
        return f"{moves}, and is {where}; {cure} `steps`."
    apart = size(mean - mean.mean(0)) if len(goal) == 1 else 0.0
    disagree = f" The nodes disagree by {100 * apart:.3g} %." * (apart > error)
    return f"{name} rests at a wrong point, {where}.{disagree}"
