"""Reasons why the result of a run cannot be trusted."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from dbojax.base import Progress

Columns = Mapping[str, np.ndarray]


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
    names = [f"progress_{name}" for name in Progress._fields]
    if not all(name in history for name in names):
        return
    rows = np.stack([history[name] for name in names], 1)
    measured = rows[np.isfinite(rows).any(tuple(range(1, rows.ndim)))]
    if not len(measured):
        return
    pace, push, slope, held, travel, far, grown, drift = measured[-1]
    if np.any((pace < 0.2) & (push > 0.08) & (slope > 0.03)):
        yield (
            "x circled the solution, and had not settled at the end. It outran y and "
            "z, as it does if the lower level is ill-conditioned. Raise `steps`."
        )
    if np.any((pace >= 0.2) & (push > 0.6) & (slope > 0.3)):
        yield (
            "x had not arrived: at the end it was still pushed one way. Raise `reach`, "
            "e.g. tenfold; if x holds logarithms, raise `steps`."
        )
    if np.any(held > 0.4):
        yield (
            "x was held on its way, since the smoothness of the lower level had "
            "tripled. Start x nearer to where it went, or standardize the inputs."
        )
    if np.any((far > 9) | (grown > 5)):
        yield (
            "x started far from the scale at which it acts, and parts of it may have "
            "stayed behind. Standardize the inputs, or start x nearer to where it went."
        )
    if np.any(travel < 0.01) and not _standing(history):
        yield (
            "x has hardly moved. Unless it started at the solution, raise `reach`; or "
            "the run ended long before the method's `steps`."
        )
    if np.any(drift > 0.3):
        yield (
            f"The lower level lags: near the end y still changed by "
            f"{np.max(drift):.0%} of its length. Raise `steps`."
        )
