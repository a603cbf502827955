"""What every method promises: schedules, `init` under `jit`, and `solution`."""

import functools
import typing
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.helpers import methods, toys

A, C, F, H = dbo.algorithms, dbo.channels, dbo.federated, dbo.hypergradients
TASK, RING = toys.task(), dbo.topology.ring(toys.N)
PROBLEM, START = TASK.problem, dbo.replicate((TASK.x0 + 1, TASK.y0 + 1), toys.N)
GOSSIP = {"channel": C.exact(dbo.mixing.mixer(dbo.topology.metropolis(RING)))}
SERVER = {"channel": C.server()}
CAPACITIES = {"capacities": [1.0] * toys.N}
CLIENTS = {"channel": F.channel(F.fleet(F.coordinates(TASK.x0, TASK.y0), **CAPACITIES))}
PENALTY = dbo.oracles.penalty(PROBLEM, 10.0)


def second_step_only(count):
    return jnp.where(count == 1, 0.01, 0.0)


def sizes(*names):
    return dict.fromkeys(names, second_step_only)


TWO, THREE = sizes("upper_step", "lower_step"), sizes("linear_step")
THREE |= TWO
MOVES = dict.fromkeys(
    "xyz", dbo.strategies.allreduce(C.server(), optax.sgd(second_step_only))
)
REVERSE = H.reverse(PROBLEM, H.descent(PROBLEM, optax.sgd(0.1), 2))
RULE = {"step_rule": A.AdaptiveSteps(9), "upper_step": 0.1}
# "factory" or "factory, variant": its arguments, and the variable of its solution
CASES = {
    "c2dfb": (GOSSIP | THREE, "z"),
    "c2dfb, step rule": (GOSSIP | THREE | RULE, "z"),
    "c2dfb_plus": ({"steps": 9, "graph": RING}, "y"),
    "c_soba": (THREE, "y"),
    "cm_soba": (THREE, "y"),
    "compose": ({"oracle": dbo.oracles.moreau(PROBLEM, 10.0, 1.0)}, "z"),
    "d_soba": (GOSSIP | THREE, "y"),
    "dsbo": (GOSSIP | TWO, "y"),
    "ef_soba": (THREE | {"compressor": dbo.compressors.random_k(2)}, "y"),
    "ef_soba_plus": ({"steps": 9}, "y"),
    "fg2u": (TWO | {"inner_steps": 2, "directions": 2}, "y"),
    "fg2u_plus": (TWO | {"inner_steps": 2}, "y"),
    "gdsbo": (GOSSIP | TWO, "y"),
    "ma_dsbo": (GOSSIP | THREE, "y"),
    "ma_soba": (SERVER | THREE, "y"),
    "mdbo": (GOSSIP | TWO, "y"),
    "personal": (GOSSIP | sizes("upper_step") | {"hyper": REVERSE}, "y"),
    "saba": (SERVER | THREE | {"num_upper": 1, "num_lower": 1}, "y"),
    "single_level": ({"optimizer": optax.sgd(second_step_only)}, "y"),
    "single_loop": (MOVES, "y"),
    "soba": (SERVER | THREE, "y"),
    "source_weighting": (TWO | {"graph": RING, "lower_step": lambda k: 0.01}, "y"),
    "sparkle": (GOSSIP | THREE, "y"),
    "fedbio": (CLIENTS | THREE, "y"),
    "federated": (CLIENTS | THREE | {"oracle": lambda _: PENALTY}, "z"),
    "fednest": (CLIENTS | THREE, "y"),
    "rabo": (CAPACITIES | THREE, "y"),
    "rabo, penalty": (CAPACITIES | THREE | {"oracle": lambda _: PENALTY}, "z"),
    "rafbo": (CAPACITIES | THREE, "y"),
    "rafbo, one step": (CAPACITIES | THREE | {"estimator": "one_step"}, "y"),
    "rafbo, perturbed": (CAPACITIES | THREE | {"estimator": "perturbed"}, "y"),
    "rafbo_plus": (CAPACITIES | TWO, "y"),
    "shrofbo": (CLIENTS | THREE, "y"),
    "simfbo": (CLIENTS | THREE, "y"),
}
FACTORIES = {
    name: getattr(module, name)
    for module in (A, F)
    for name in module.__all__
    if typing.get_type_hints(getattr(module, name)).get("return") is dbo.Algorithm
}


def case(name):
    """Return a method, its start and its batch."""
    factory, problem = name.split(",")[0], PROBLEM
    arguments, start, batch = CASES[name][0], START, methods.batch(name)
    if name == "compose":
        return A.compose(problem, arguments["oracle"], A.Phase(**MOVES)), start, batch
    if name == "saba":
        problem = dbo.Problem(*map(methods.over_samples, problem))
    if name == "source_weighting":
        problem = dbo.Problem(*[lambda x, y, b: jnp.sum((y - b) ** 2)] * 2)
        start, targets = (jnp.zeros((toys.N, toys.N)), START[1]), jnp.arange(toys.N)
        batch = dbo.InnerBatches(targets, targets[None])
    return FACTORIES[factory](problem, **arguments), start, batch


def test_every_factory_has_a_case():
    assert {name.split(",")[0] for name in CASES} == set(FACTORIES)
    rest = {"AdaptiveSteps", "Phase", "Shared", "protocol", "channel", "fleet", "mask"}
    rest |= {
        "coordinates",
        "layout",
        "magnitude",
        "random_units",
        "staggered",
        "static",
    }
    assert {*A.__all__, *F.__all__} - set(FACTORIES) == rest


@pytest.mark.parametrize("name", CASES)
def test_contract(name):
    method, start, batch = case(name)
    init, step = method

    @jax.jit
    def three_steps():
        def one(state, key):
            state, metrics = step(key, state, batch)
            return state, (state, metrics)

        keys = jax.random.split(jax.random.key(0), 3)
        states, metrics = jax.lax.scan(one, init(*start), keys)[1]
        return states, metrics, jax.vmap(method.solution)(states)

    states, metrics, (x, y) = jax.device_get(three_steps())
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(metrics))
    np.testing.assert_array_equal(x, states.x)
    np.testing.assert_array_equal(y, getattr(states, CASES[name][1]))
    assert not np.array_equal(states.y, getattr(states, "z", None))
    if "step rule" in name or name in ("c2dfb_plus", "ef_soba_plus"):
        return  # these have their own schedule of x
    # Gossip may still average the nodes' values, but not move their mean.
    means = [start[0].mean(0), *x.mean(1)]
    moved = np.abs(np.diff(means, axis=0)).max(1) > 1e-12
    assert moved.tolist() == [False, name != "single_level", False]


@pytest.mark.parametrize("name", ["c2dfb_plus", "personal"])
def test_a_state_keeps_its_dtypes_if_float64_is_enabled_after_init(name, key):
    with jax.enable_x64(False):
        method, start, batch = case(name)
        state = jax.eval_shape(method.init, *map(np.float32, start))
    after, _ = jax.eval_shape(method.step, key, state, batch)
    before, after = ([a.dtype for a in jax.tree.leaves(s)] for s in (state, after))
    assert jnp.float64 not in before
    assert after == before


def test_the_solution_survives_a_replaced_function_and_a_sweep():
    method, start, _ = case("c2dfb")
    state = SimpleNamespace(x="x", y="y", z="z")
    for changed in (
        method._replace(step=lambda *a: method.step(*a)),
        method._replace(init=lambda *a: method.init(*a)),
    ):
        assert changed.solution(state) == ("x", "z")
    assert method.with_solution(lambda s: (s.x, s.y)).solution(state) == ("x", "y")
    assert method.solution(state) == ("x", "z")
    assert dbo.Algorithm(print, print).solution(state) == ("x", "y")

    both = dbo.sweep(lambda _: method, np.arange(2))
    states = jax.eval_shape(both.init, *dbo.replicate(start, 2))
    states = jax.tree.map(lambda a: np.zeros(a.shape, a.dtype), states)
    states = states._replace(z=states.z + 1)
    for changed in (both, both._replace(step=print), both._replace(init=print)):
        np.testing.assert_array_equal(changed.solution(states)[1], states.z)


def test_a_closed_over_start_is_still_checked_under_jit():
    x, y = START
    unequal = x.at[0].add(1)
    with pytest.raises(ValueError, match="same x, y and z"):
        jax.eval_shape(lambda: case("ef_soba")[0].init(unequal, y))
    tx = dbo.optim.local_updates(optax.sgd(0.1), optax.sgd(1.0), C.server(), every=2)
    jax.eval_shape(lambda: tx.init(x))
    with pytest.raises(ValueError, match="rows that differ"):
        jax.eval_shape(lambda: tx.init(unequal))


def test_separate_hosts_follow_the_schedules_of_the_simulation():
    def rising(count):
        return 0.01 * count

    steps = {"upper_step": rising, "lower_step": rising, "estimator": "one_step"}
    method = F.rafbo(PROBLEM, **CAPACITIES, **steps)
    protocol = F.protocol(method, *jax.tree.map(lambda a: a[0], START))
    server, state, key = protocol.init_server(), method.init(*START), jax.random.key(0)
    step = jax.jit(functools.partial(method.step, key, batch=TASK.batch))
    for t in range(3):
        messages = protocol.send(key, server, dict.fromkeys(range(toys.N), True))
        answers = {
            i: protocol.answer(key, t, i, (), sent, _row(TASK.batch, i))[0]
            for i, sent in messages.items()
        }
        server, _ = protocol.aggregate(key, server, answers)
        state, _ = step(state)
    assert not np.allclose(state.x[0], START[0][0])
    np.testing.assert_allclose(protocol.model(server).x, state.x[0])


def _row(tree, i):
    return jax.tree.map(lambda leaf: np.asarray(leaf)[i], tree)


def test_schedules_that_cannot_be_followed_are_refused():
    with pytest.raises(ValueError, match="`outer_step` must be a number"):
        A.source_weighting(PROBLEM, graph=RING, outer_step=second_step_only, **TWO)
    with pytest.raises(TypeError, match="A step size is"):
        F.simfbo(PROBLEM, **CLIENTS, upper_step=optax.adam, lower_step=0.1)


@pytest.mark.parametrize("local_steps", [None, 2])
@pytest.mark.parametrize(
    "decay", [lambda x: x, lambda x: x[0], lambda x: x["a"], lambda x: x.a, sum]
)
def test_an_optimizer_that_reads_x_is_refused_with_the_penalty(decay, local_steps):
    options = {
        "lower_step": lambda x: optax.adamw(0.1, weight_decay=decay(x)),
        "local_steps": local_steps,
    }
    with pytest.raises(TypeError, match=r"`lower_step` cannot be.*squared=True"):
        A.ef_soba_plus(PROBLEM, 100, **options)
    with pytest.raises(TypeError, match=r"`lower_step` cannot be.*squared=True"):
        A.c2dfb_plus(PROBLEM, 100, graph=RING, **options)
