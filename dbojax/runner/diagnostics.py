"""Reasons why the result of a run cannot be trusted."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

Columns = Mapping[str, np.ndarray]

# A field of `Progress`, its largest good value, and the message beyond that.
_LIMITS = (
    (
        "overrun",
        0,
        "x did not move in the last {:.0f} steps, beyond the method's `steps`. "
        "Create the method with the number of steps of the whole run.",
    ),
    (
        "rise",
        0,
        "The upper loss is {:.3g} above its value at the start. That value may be too "
        "low, if y had not converged when x began to move.",
    ),
    (
        "residual_y",
        0.1,
        "y has not converged: its residual changes the upper loss by {:.2g} times the "
        "decrease since the start. Increase `steps`.",
    ),
    (
        "residual_z",
        0.5,
        "z has not converged: its relative residual is {:.2g}. Increase `steps`.",
    ),
    (
        "disagreement",
        0.2,
        "The nodes disagree: their distance from the mean of x is {:.2g} times its "
        "distance from the start. Use a graph with more links.",
    ),
)


def problems_of(history: Columns, runs: int | None) -> list[str]:
    """Return what is wrong with a run, in sentences; see :meth:`History.problems`."""
    problems = (
        _alike(history, runs),
        _standing(history),
        _untrusted(history),
        _far(history),
        *_of_rule(history),
    )
    return [problem for problem in problems if problem]


def _alike(history: Columns, runs: int | None) -> str:
    rows = [column for column in history.values() if column.shape[1:2] == (runs,)]
    alike = all(np.allclose(a, a[:, :1], 1e-5, equal_nan=True) for a in rows)
    if not rows or runs == 1 or not alike:
        return ""
    return (
        "All runs have the same history. For random batches use a sampler. In a sweep, "
        "`build` must use its settings."
    )


def _standing(history: Columns) -> str:
    norm = np.nan_to_num(history.get("hypergrad_norm", np.ones(1)))
    if len(norm) < 2 or norm.any():
        return ""
    return (
        "All hypergradients were zero, so x did not move. A loss must depend on x, and "
        "its derivative must not be zero everywhere, like that of an accuracy."
    )


def _untrusted(history: Columns) -> str:
    if "error" not in history:
        return ""
    ok, error = history.get("ok", np.ones(1)), history["error"]
    norm = np.nan_to_num(history.get("hypergrad_norm", np.ones(1)))
    # Where a hypergradient has vanished, only rounding errors are left of it.
    bad = (ok < 1) & ((norm == 0) | (norm > 1e-6 * norm.max()))
    if not bad.any():
        return ""
    return (
        f"{bad.sum()} of {np.sum(~np.isnan(ok))} hypergradients were not trusted "
        f"(largest estimated error {error[bad].max():.2g}). Use float64, a larger "
        "ridge in the lower level, more steps or terms of the inner solver, or a "
        "shorter step of difference quotients."
    )


def _far(history: Columns) -> str:
    far = history.get("distance", np.zeros(1))
    last = far[np.isfinite(far).reshape(len(far), -1).all(1)][-1:].max(initial=0)
    if last <= 2:
        return ""
    return (
        f"At the end y was {last:.2g} times its length away from the solution of the "
        "lower level. Take more inner steps, or longer ones."
    )


def _of_rule(history: Columns) -> Iterator[str]:
    """Yield what the last `Progress` says against a run, or against any of several."""

    def last(name: str) -> np.ndarray:
        column = history.get(f"progress_{name}", np.full(1, np.nan))
        return column[np.isfinite(column).reshape(len(column), -1).any(1)][-1:]

    for name, limit, message in _LIMITS:
        if (last(name) > limit).any():
            yield message.format(np.nanmax(last(name)))
    if len(last("overrun")) and (last("pace") == 0).any():
        yield "x is at its start, since it was still waiting for y and z."
