"""The federated methods against their NumPy twins, and what RABO and RAFBO reach."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from benchmarks.common import tasks
from dbojax._systems.rabo.submodels import draw
from tests.reference import federated as twin

F = dbo.federated
N, DX, DY, ROUNDS, RADIUS = 6, 8, 6, 4, 1e-3
STEPS: dict[str, Any] = {"upper_step": 0.05, "lower_step": 0.1, "linear_step": 0.08}
OWN = tuple(STEPS.values())


class Who(NamedTuple):
    """Capacities of the clients, how many of each take part, and a rule."""

    capacities: tuple
    participants: dict
    rule: Any = None


THREE = Who((1, 0.5, 1, 0.5, 0.3, 0.5), {1: 1, 0.5: 2, 0.3: 1}, F.staggered())
TWO = Who((0.5, 1, 0.5, 0.5, 1, 0.5), {1: 1, 0.5: 3}, F.random_units(3))
ALL = Who((1,) * N, {1: N})
# Clients of full size in two levels: just below 1 nothing is cut either.
UNLIKE = Who((1, 0.99, 1, 0.99, 0.99, 0.99), {1: 2, 0.99: 4})


@pytest.fixture(scope="module")
def task():
    return tasks.federated_toy(n=N, dx=DX, dy=DY)


def fleet_of(task, who):
    layout = F.coordinates(task.x0, task.y0)
    return F.fleet(layout, who.capacities, who.rule, who.participants)


def keys():
    return jax.random.split(jax.random.key(7), ROUNDS)


def rounds_of(task, who, local_steps):
    """Participants of all rounds with their masks, as the twins take them."""
    fleet = fleet_of(task, who)

    @jax.jit
    def one(key, q):
        parts = draw(fleet, jax.random.split(key, 3)[0], q, {"x0": 0, "y0": 0})
        mask = functools.partial(F.mask, fleet, q, x=task.x0, y=task.y0)
        return [(part.clients, jax.vmap(mask)(part.clients)) for part in parts]

    counts = np.broadcast_to(local_steps, len(fleet.levels)).tolist()
    return [
        [
            twin.Part(int(i), m_x.astype(float), m_y.astype(float), count)
            for (clients, masks), count in zip(one(key, q), counts, strict=True)
            for i, m_x, m_y in zip(clients, *map(np.asarray, masks), strict=True)
        ]
        for q, key in enumerate(keys())
    ]


DIFFERENCE = {"directions": twin.difference(RADIUS), "steps": OWN}
SERVER = {"server_steps": (0.9, 1.1, 0.8)}
GAMMAS = tuple(a * b for a, b in zip(OWN, (0.9, 1.1, 0.8), strict=True))
NEST = {"inner_rounds": 2, "inner_steps": 3, "terms": 4}
CASES = {
    # name: method, clients, local steps, its settings, twin, the twin's settings
    "rafbo": (
        *("rafbo", THREE, (1, 2, 3), {"normalise": True, "clip": 0.7, **SERVER}),
        *(twin.rafbo, {"normalise": True, "radius": 0.7, **SERVER, **DIFFERENCE}),
    ),
    "rafbo, keep": (
        *("rafbo", TWO, 1, {"keep": True, "by_coverage": False, "inner_steps": 2}),
        *(twin.rafbo, {"keep": True, "divide_by": 4, "inner": 2, **DIFFERENCE}),
    ),
    "rabo": (
        *("rabo", TWO, 1, {"inner_steps": 2, "clip": 0.5}),
        *(twin.rabo, {"inner": 2, "radius": 0.5, **DIFFERENCE}),
    ),
    "rabo, keep": (
        *("rabo", TWO, 3, {"keep": True, "inner_steps": 0, "clip": 0.4}),
        *(twin.rabo, {"keep": True, "radius": 0.4, **DIFFERENCE}),
    ),
    "simfbo": (
        *("simfbo", ALL, 3, {"clip": 0.6, **SERVER}),
        *(twin.simfbo, {"radius": 0.6, "steps": OWN, "gammas": GAMMAS}),
    ),
    "shrofbo": (
        *("shrofbo", UNLIKE, (4, 1), {}),
        *(twin.simfbo, {"normalise": True, "steps": OWN, "gammas": OWN}),
    ),
    "fedbio": ("fedbio", UNLIKE, (2, 3), {}, twin.fedbio, {"steps": OWN}),
    "fednest": ("fednest", TWO, 2, NEST, twin.fednest, {**NEST, "outer_steps": 2}),
    "fednest, sgd": (
        *("fednest", ALL, 1, {"reduced": False, "inner_steps": 2}),
        *(twin.fednest, {"reduced": False, "inner_steps": 2}),
    ),
}


@pytest.mark.core
@pytest.mark.parametrize("case", CASES)
def test_methods_equal_their_twins(task, case):
    name, who, local_steps, settings, other, more = CASES[case]
    if "rafbo" in name or "rabo" in name:
        settings = {"perturbation": RADIUS, **settings}
    method = getattr(F, name)(
        task.problem,
        channel=F.channel(fleet_of(task, who)),
        local_steps=local_steps,
        extracted=False,  # the toy's clients keep rows of data for units they lack
        **STEPS,
        **settings,
    )
    x, y = np.asarray(task.x0), np.random.default_rng(5).normal(size=(N, DY))

    @jax.jit
    def path_of(state, keys):
        def step(state, key):
            state, metrics = method.step(key, state, task.batch)
            return state, (state[:3], metrics)

        return jax.lax.scan(step, state, keys)[1]

    found, metrics = path_of(method.init(x[None], y), keys())
    rounds = rounds_of(task, who, local_steps)
    start = (x, y, np.zeros((N, DY)))
    if name != "rabo":
        start = (x, y.mean(0), np.zeros(DY))
    if name == "fednest":
        more = {**more, **STEPS}
    path = other(twin.toy_clients(task), start, rounds, **more)
    for q, wanted in enumerate(path[1:]):
        for value, right in zip(found, wanted, strict=False):
            # Differences of gradients lose digits: rounding over RADIUS.
            atol = 1e-12 * np.abs(right).max()
            np.testing.assert_allclose(
                value[q].reshape(right.shape), right, rtol=0, atol=atol
            )
    for level in ("x", "y"):
        least = [int(sum(getattr(p, level) for p in parts).min()) for parts in rounds]
        assert getattr(metrics.coverage, level).tolist() == least


@pytest.mark.parametrize("estimator", ["one_step", "perturbed"])
def test_other_estimators_find_the_hypergradient_of_a_quadratic(estimator):
    # f = |y - 1|^2 / 2 and g = |y - x|^2 / 2: the hypergradient is x - 1.
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - 1) ** 2) / 2,
        lambda x, y, b: jnp.sum((y - x) ** 2) / 2,
    )
    clients = F.channel(F.fleet(F.coordinates(np.ones(3), np.ones(3)), [1.0]))
    # With a lower step of 1, "one_step" inverts the Hessian exactly, and y = x at once.
    method = F.rafbo(
        problem,
        channel=clients,
        upper_step=0.1,
        lower_step=1.0,
        estimator=estimator,
        perturbation=1e-3,
        inner_steps=1,
    )
    x = np.array([[2.0, 3.0, 0.0]])
    state = method.init(x, x)
    # The start of z solves g + r f, which "perturbed" follows.
    if estimator == "perturbed":
        state = state._replace(z=(x + 1e-3) / (1 + 1e-3))
    end, _ = jax.jit(method.step)(jax.random.key(0), state, np.zeros(1))
    np.testing.assert_allclose((x - end.x) / 0.1, x - 1, rtol=2e-3)


@pytest.mark.slow
def test_separate_groups_of_x_and_y_have_the_documented_bias():
    """A client that holds y_j without x_j pulls y_j to 0, so y = share * x."""
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
    )
    capacities, zeros = [1.0, 0.5, 0.5], jnp.zeros(8)

    def end(**options):
        method = F.rafbo(
            problem,
            capacities=capacities,
            rule=F.staggered(),
            upper_step=0.01,
            lower_step=0.03,
            **options,
        )
        state = method.init(zeros[None], zeros[None])
        return dbo.run(method, jax.random.key(0), state, jnp.ones((3, 8)), 2000)[0]

    # y_j has 0, 1 or 2 small holders in 1, 6 and 1 of 8 rounds, besides the full
    # client. A small one holds x_j half of the time.
    share = (1 + 6 * 1.5 / 2 + 2 / 3) / 8
    biased = end()
    np.testing.assert_allclose(biased.y.mean(), 1, atol=0.01)
    np.testing.assert_allclose(biased.x.mean(), 1 / share, atol=0.005)
    for options in ({"keep": True}, {"labels": ("unit", "unit"), "extracted": False}):
        np.testing.assert_allclose(end(**options).x, 1, atol=1e-4)


@pytest.mark.core
def test_rafbo_plus_is_rafbo_with_a_smaller_step_of_z():
    def lower(x, y, batch):
        fit = jnp.sum((y["shared"] - x) ** 2) + jnp.sum((y["own"] - x.mean()) ** 2)
        return fit + y["own"].sum() * y["shared"].sum() / 20

    problem = dbo.Problem(lambda x, y, b: lower(b, y, None), lower)
    labels = "a", {"shared": "a", "own": "b"}
    x, y = jnp.arange(4.0), {"shared": jnp.ones(4), "own": jnp.arange(6.0)}
    given = {"capacities": [1.0, 0.5, 0.5], "labels": labels, "extracted": False}
    given |= {"upper_step": 0.1, "lower_step": lambda q: 0.2 / (1 + q)}

    def end(method):
        state, batch = method.init(*dbo.replicate((x, y), 1)), jnp.ones((3, 4))
        state, _ = dbo.run(method, jax.random.key(0), state, batch, 4)
        return np.concatenate(jax.tree.leaves((state.x, state.y, state.z)), 1)

    given_z = given | {"linear_step": lambda q: 0.06 / (1 + q)}
    ours = end(F.rafbo_plus(problem, **given))
    np.testing.assert_allclose(
        ours, end(F.rafbo(problem, rule=F.staggered(), **given_z))
    )
    assert not np.allclose(ours, end(F.rafbo_plus(problem, rule=F.static(), **given)))


@pytest.mark.core
def test_error_feedback_delays_moves_and_loses_none():
    """Constant directions: the server's x plus the buffers is the dense x."""
    problem = dbo.Problem(lambda x, y, b: b @ x, lambda x, y, b: y @ y)
    given = {"capacities": [1.0, 1.0], "upper_step": 1.0, "lower_step": 0.1}
    method = F.rafbo_plus(problem, compressor=dbo.compressors.top_k(1), **given)
    batch, x = jnp.array([[3.0, 2, 1], [1, 5, 7]]), jnp.zeros((1, 3))

    def step(state, present):
        mask = dbo.Participation(present, 2)
        return method.step(jax.random.key(0), state, batch, mask=mask)[0], None

    present = jnp.array([[True, True]] * 3 + [[True, False]])
    end, _ = jax.jit(lambda: jax.lax.scan(step, method.init(x, x), present))()
    # Client 0 sent entries 0, 1, 0 and 1; client 1 sent 2, 1 and 2.
    np.testing.assert_allclose(end.uplink["x"], [[3, 0, 4], [3, 5, 0]])
    np.testing.assert_allclose(-end.x[0], [9 / 2, 14 / 2 + 4, 21 / 2])


@pytest.mark.parametrize("make", [F.rabo, F.rafbo, F.rafbo_plus])
def test_small_clients_need_labels_or_keep_or_a_rule(make, task):
    given = {"capacities": [1.0, 0.5], "upper_step": 0.1, "lower_step": 0.1}
    with pytest.raises(ValueError, match="Small clients need `labels`"):
        make(task.problem, **given)
    for choice in {"keep": True}, {"labels": ("unit", "unit")}, {"rule": F.static()}:
        make(task.problem, **choice, **given)


@pytest.mark.parametrize("name", ["upper", "lower"])
@pytest.mark.parametrize("make", [F.rafbo_plus, F.fednest, dbo.algorithms.fg2u])
def test_an_objective_with_auxiliary_outputs_is_named(make, name):
    def loss(x, y, batch):
        return jnp.sum((x - y) ** 2)

    problem = dbo.Problem(loss, loss)._replace(**{name: lambda *a: (loss(*a), {})})
    x, given = jnp.ones((1, 2)), {"upper_step": 0.1, "lower_step": 0.1}
    if make is F.fednest:
        given["channel"] = F.channel(F.fleet(F.coordinates(x[0], x[0]), [1.0]))
    elif make is F.rafbo_plus:
        given["capacities"] = [1.0]
    method = make(problem, **given)
    with pytest.raises(ValueError, match=f"`problem.{name}` must return a float"):
        jax.eval_shape(lambda: method.step(jax.random.key(0), method.init(x, x), x))


def test_a_small_client_trains_every_entry_of_its_own_y():
    problem = dbo.Problem(
        lambda x, y, t: sum(jnp.sum((a - t) ** 2) for a in y),
        lambda x, y, t: sum(jnp.sum((a - b) ** 2) for a, b in zip(y, x, strict=True)),
    )
    labels, zeros = (["a", "b", "c"],) * 2, [jnp.zeros((1, 8))] * 3
    method = F.rabo(
        problem, capacities=[1.0, 0.25], labels=labels, upper_step=0.05, lower_step=0.3
    )
    start = method.init(zeros, zeros)
    state, _ = dbo.run(method, jax.random.key(0), start, jnp.ones(2), 20)
    assert np.all(state.y)
