"""The methods solve the problem that `dbo.shards` poses, however rows are dealt."""

import functools
import warnings
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
import pytest

import dbojax as dbo
from tests.reference import sites
from tests.reference.sites import LAWS, PROBLEM, X0, Y0, N

A, F = dbo.algorithms, dbo.federated
STEPS = 1000
SERVER, RING = dbo.channels.server(), dbo.topology.ring(N)
RATES = {"upper_step": 0.3, "lower_step": 0.2}
PLUS = {"steps": STEPS, "compressor": None}
SOLVED = {"channel": SERVER, "upper_step": 0.3}  # of `personal`, which solves for y
WHOLE = {"capacities": [1.0] * N}


class Row(NamedTuple):
    build: Callable
    options: dict
    personal: bool = False
    free_of: str = ""  # the objectives whose scale does not matter


INNER = {"upper_step": 0.3, "lower_step": 0.4, "inner_steps": 40}
ROWS = {
    "c2dfb": Row(
        A.c2dfb, {"graph": RING, "upper_step": 0.2, "lower_step": 0.05, "penalty": 1e3}
    ),
    "ef_soba": Row(A.ef_soba, RATES),
    "ef_soba_plus": Row(A.ef_soba_plus, PLUS | {"participants": 2}, free_of="fg"),
    "fg2u_plus": Row(A.fg2u_plus, INNER, personal=True),
    "rabo": Row(F.rabo, WHOLE | RATES, personal=True),
    "rafbo_plus": Row(F.rafbo_plus, WHOLE | RATES),
}


def expected(law, personal, x):
    form, maps = sites.exact(law, personal)
    start, best = np.r_[X0, 1], np.r_[-np.linalg.solve(form[:2, :2], form[:2, 2]), 1]
    return {
        "x": best[:2],
        "y": maps @ np.r_[x, 1],
        "F": start @ form @ start,
        "gain": start @ form @ start - best @ form @ best,
        "norm": np.linalg.norm(2 * form[:2] @ start),
    }


def assert_laws(titles, measure, personal):
    """``measure`` returns results, other goals than `expected`, and its complaints."""
    faults = []
    for title in titles:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                found, goals, said = measure(LAWS[title])
            except dbo.DivergedError as error:
                found, goals, said = {}, {}, [str(error)]
        said = [*said, *(str(each.message) for each in caught)]
        if title == "unit rows" and said and "padding of nodes 0, 1, 3" in said[0]:
            continue
        x = np.reshape(found.get("x", X0), (-1, 2))[0]
        goals = expected(LAWS[title], personal, x) | goals
        for name, value in jax.device_get(found).items():
            error = np.abs(value - goals[name]).max() / np.abs(goals[name]).max()
            said += [] if error < 5e-3 else [f"{name} is off by {error:.2g}"]
        faults += [f"{title}: {each}" for each in said]
    assert not faults, "\n".join(faults)


@pytest.mark.slow
@pytest.mark.parametrize("name", ROWS)
def test_a_method(name, key):
    row = ROWS[name]
    method = row.build(PROBLEM, **row.options)
    start, step = method.init(*dbo.replicate((X0, Y0), N)), jax.jit(method.step)
    if "participants" in row.options:  # `jit` would hide the fast path from `run`
        step = method

    def measure(law):
        state, history = dbo.run(step, key, start, sites.data_of(law), STEPS)
        x, y = method.solution(state)
        return {"x": x, "y": y}, {}, history.problems()

    titles = [
        title
        for title, law in LAWS.items()
        if all(getattr(law, h) == 1 or h in row.free_of for h in "fg")
    ]
    assert_laws(titles, measure, row.personal)


def minimize(personal, law):
    data = sites.data_of(law)
    found = dbo.minimize(PROBLEM, X0, Y0, data, personal=personal, rtol=1e-4)
    goals = expected(law, personal, X0)
    results = {"x": found.x, "y": found.y, "F": found.loss}
    said = [found.message] * ("node" in found.message)
    return results, {"F": goals["F"] - goals["gain"]}, said


def true_scores(personal, law):
    method = (
        A.personal(PROBLEM, **SOLVED)
        if personal
        else A.soba(PROBLEM, channel=SERVER, **RATES)
    )
    evaluate = dbo.true_scores(PROBLEM, method, sites.data_of(law))
    found = evaluate(method.init(*dbo.replicate((X0, Y0), N)))
    return {"F": found["true_loss"], "norm": found["true_hypergradient_norm"]}, {}, []


def optimality(personal, law):
    found = dbo.optimality(PROBLEM, X0, Y0, sites.data_of(law), personal=personal)
    return {"F": found.loss, "gain": found.gain, "ok": float(found.ok)}, {"ok": 1}, []


@pytest.mark.slow
@pytest.mark.parametrize("personal", [False, True])
@pytest.mark.parametrize("solver", [minimize, true_scores, optimality])
def test_a_solver_without_step_sizes(solver, personal):
    assert_laws(LAWS, functools.partial(solver, personal), personal)
