"""Every method solves the problem that `dbo.shards` poses, however rows are dealt."""

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.data import samplers
from tests.reference import sites
from tests.reference.sites import LAWS, PROBLEM, WIDTH, X0, Y0, N

A, F, H, S = dbo.algorithms, dbo.federated, dbo.hypergradients, dbo.strategies
NO_MESH = "The optimizer sees no mesh"  # the tests have eight devices
pytestmark = pytest.mark.filterwarnings(f"ignore:{NO_MESH}")
STEPS, NOISY_STEPS = 1000, 6000
MOST_NOISE = 0.04  # of a variable, that the spread of the seeds may excuse
SERVER, RING = dbo.channels.server(), dbo.topology.ring(N)
RATES, PLUS = (
    {"upper_step": 0.3, "lower_step": 0.2},
    {"steps": STEPS, "compressor": None},
)
SOLVED = {"channel": SERVER, "upper_step": 0.3}  # of `personal`, which solves for y
SLOW = {"upper_step": 0.1, "lower_step": 0.1}
WHOLE, HALF = {"capacities": [1.0] * N}, {"participants": 2}
NOISY_LAWS = "empty", "by size", "moved", "apart"
OWN_HESSIANS = "Each node inverts its own Hessian, so the limit depends on the deal."
WITHOUT_ROW = {
    "dsbo": OWN_HESSIANS,
    "gdsbo": OWN_HESSIANS,
    "mdbo": OWN_HESSIANS,
    "source_weighting": "Its x is the weights of the sites.",
}


class Row(NamedTuple):
    options: Callable = dict  # returns the arguments beside the problem
    personal: bool = False
    free_of: str = ""  # the objectives whose scale does not matter
    feed: Callable = lambda data: data
    noisy: bool = False


def gossip(graph=RING):
    return dbo.channels.exact(dbo.mixing.mixer(dbo.topology.metropolis(graph)))


def clients():
    fleet = F.fleet(F.coordinates(X0, Y0), [1.0] * N)
    return {"channel": F.channel(fleet)} | RATES


def served():
    return {"channel": SERVER} | RATES


def moves(rate, personal=False):
    x = S.allreduce(SERVER, optax.sgd(rate))
    y = S.diffusion_cta(dbo.channels.local(), optax.sgd(0.2)) if personal else x
    return {"x": x, "y": y, "z": y}


def decay(rate, steps=NOISY_STEPS):
    return optax.polynomial_schedule(rate, rate / 1000, 3, steps)


def decaying(upper=0.05, lower=0.1):
    return {"upper_step": decay(upper), "lower_step": decay(lower)}


def cd_adam(steps):
    adam = optax.adam(decay(0.03, steps))
    return {"optimizer": dbo.optim.cd_adam_plus(adam, nodes=N)}


def unrolled():
    hyper = H.reverse(PROBLEM, H.descent(PROBLEM, optax.sgd(0.4), 40))
    return {"channel": SERVER, "upper_step": 0.1, "hyper": hyper}


def keyed(data):
    return samplers.with_keys(lambda key, step: data)


def minibatches(data):
    return samplers.paired(*(samplers.minibatches(own, 3) for own in data))


INNER = {"upper_step": 0.3, "lower_step": 0.4, "inner_steps": 40}
ROWS = {
    "c2dfb": Row(
        lambda: {"graph": RING, "upper_step": 0.2, "lower_step": 0.05, "penalty": 1e3}
    ),
    "c2dfb_plus": Row(lambda: {"graph": RING} | PLUS, free_of="fg"),
    "c_soba": Row(lambda: RATES),
    "cm_soba": Row(lambda: RATES),
    "compose/local": Row(lambda: moves(0.1) | {"local_steps": 5}),
    "compose/participants": Row(lambda: moves(0.03) | HALF | {"local_steps": 5}),
    "compose/personal": Row(lambda: moves(0.3, True), personal=True),
    "d_soba": Row(
        lambda: {"channel": gossip(dbo.topology.complete(N))} | decaying(), noisy=True
    ),
    "ef_soba": Row(lambda: RATES),
    "ef_soba_plus": Row(lambda: PLUS, free_of="fg"),
    "ef_soba_plus/minibatches": Row(
        lambda: {"steps": NOISY_STEPS}, feed=minibatches, noisy=True
    ),
    "ef_soba_plus/participants": Row(lambda: PLUS | HALF, free_of="fg"),
    "ef_soba_plus/penalty": Row(lambda: PLUS | {"lower_step": 0.2}, free_of="f"),
    "fedbio": Row(lambda: clients() | {"local_steps": 1}),
    "federated": Row(clients),
    "fednest": Row(lambda: clients() | {"linear_step": 0.4, "terms": 40}),
    "fg2u": Row(lambda: INNER | {"directions": 4}, personal=True),
    "fg2u_plus": Row(lambda: INNER, personal=True),
    "ma_dsbo": Row(
        lambda: {"channel": gossip(dbo.topology.complete(N))} | decaying(), noisy=True
    ),
    "ma_soba": Row(served),
    "personal": Row(lambda: SOLVED, personal=True, feed=keyed),
    "personal/hyper": Row(unrolled, personal=True),
    "rabo": Row(lambda: WHOLE | RATES, personal=True),
    "rafbo": Row(lambda: WHOLE | RATES),
    "rafbo_plus": Row(lambda: WHOLE | RATES),
    "saba": Row(
        lambda: served() | SLOW | {"num_upper": WIDTH, "num_lower": WIDTH},
        feed=lambda data: samplers.indexed(data, 1),
    ),
    "shrofbo": Row(clients),
    "simfbo": Row(clients),
    "single_level": Row(lambda: cd_adam(STEPS)),
    "single_loop": Row(lambda: moves(0.2)),
    "soba": Row(served),
    "sparkle": Row(lambda: {"channel": gossip()} | SLOW),
}


def composed(problem, x, y, z, **options):
    return A.compose(problem, dbo.oracles.soba(problem), A.Phase(x, y, z), **options)


def methods():
    public = {name: getattr(room, name) for room in (A, F) for name in room.__all__}
    return {
        name: composed if name == "compose" else build
        for name, build in public.items()
        if "Algorithm" in str(inspect.signature(build).return_annotation)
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


def assert_laws(titles, measure, personal, tolerance=5e-3):
    """``measure`` returns results, other goals than `expected`, and its complaints."""
    faults = []
    for title in titles:
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            warnings.filterwarnings("ignore", NO_MESH)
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
            scale = np.abs(goals[name]).max()
            noise = np.minimum(2 * goals.get(f"noise {name}", 0), MOST_NOISE * scale)
            error = (np.abs(value - goals[name]) - noise).max() / scale
            said += [] if error < tolerance else [f"{name} is off by {error:.2g}"]
        faults += [f"{title}: {each}" for each in said]
    assert not faults, "\n".join(faults)


def test_every_public_method_has_a_row_or_a_reason():
    rows = {name.split("/")[0] for name in ROWS}
    assert sorted([*rows, *WITHOUT_ROW]) == sorted(methods())


def penalized_x(law, state):
    """Check the default penalty against the pooled rows; return the x of its bias."""
    weight = 5 * np.exp(state.memory.rule.monitor.curvatures.y)
    f, g = (np.linalg.norm(a.mean(0)[:3, :3], 2) for a in sites.forms(law, False))
    # The mean of the sites' smoothness exceeds that of their mean.
    assert 1 / 2 < weight / (5 * f / g) < 2
    return sites.penalized(law, weight, tie=0.15 / (0.84 * 0.2))


@pytest.mark.slow
@pytest.mark.parametrize("name", ROWS)
def test_a_method(name, key):
    row = ROWS[name]
    method = methods()[name.split("/")[0]](PROBLEM, **row.options())
    start, step = method.init(*dbo.replicate((X0, Y0), N)), jax.jit(method.step)
    if "participants" in row.options():  # `jit` would hide the fast path from `run`
        step = method

    def measure(law):
        steps = NOISY_STEPS if row.noisy else STEPS
        given = step, key, start, row.feed(sites.data_of(law)), steps
        if name.endswith("minibatches"):  # one run is too noisy to show a bias
            state, history = dbo.run(*given, seeds=8, measure=10)
            ends = dict(zip("xy", map(np.asarray, method.solution(state)), strict=True))
            noise = {f"noise {n}": a.std(0, ddof=1) / 8**0.5 for n, a in ends.items()}
            return {n: a.mean(0) for n, a in ends.items()}, noise, history.problems()
        state, history = dbo.run(*given)
        goals = {"x": X0} if name.startswith("single_level") else {}
        if name.endswith("penalty"):
            goals = {"x": penalized_x(law, state)}
        x, y = method.solution(state)
        return {"x": x, "y": y}, goals, history.problems()

    titles = [
        title
        for title in (NOISY_LAWS if row.noisy else LAWS)
        if all(getattr(LAWS[title], h) == 1 or h in row.free_of for h in "fg")
    ]
    tolerance = 0.04 if row.noisy else 5e-3
    assert_laws(titles, measure, row.personal, tolerance)


def minimize(personal, law):
    data = sites.data_of(law)
    found = dbo.minimize(PROBLEM, X0, Y0, data, personal=personal, rtol=1e-4)
    goals = expected(law, personal, X0)
    results = {"x": found.x, "y": found.y, "F": found.loss}
    said = [found.message] * ("node" in found.message)
    return results, {"F": goals["F"] - goals["gain"]}, said


def true_scores(personal, law):
    method = A.personal(PROBLEM, **SOLVED) if personal else A.soba(PROBLEM, **served())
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
