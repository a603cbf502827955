"""The same cell compiles nothing, nor does one with another number."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import algorithms, federated
from dbojax._compose.step_sizes import as_optimizer
from dbojax._tracing import cache, constants

pytestmark = pytest.mark.filterwarnings(
    "ignore::dbojax.BiasWarning", "ignore:The optimizer sees no mesh"
)

PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2 + y**4)
)
DATA = np.arange(12.0).reshape(4, 3) / 9
RING, TOP = dbo.topology.ring(4), dbo.compressors.top_k(1)
STEPS = {"upper_step": 0.01, "lower_step": 0.05}


def of(factory, **fixed):
    return lambda **numbers: factory(PROBLEM, **fixed, **numbers)


def adam(factory):
    return lambda rate: algorithms.single_level(PROBLEM, factory(rate))


CELLS = {
    "c2dfb": (
        of(algorithms.c2dfb, graph=RING, compressor=TOP, inner_steps=2),
        STEPS | {"gamma": 0.3, "penalty": 10},
    ),
    "cd_adam": (
        adam(lambda rate: dbo.optim.cd_adam(rate, dbo.compressors.sign(), nodes=4)),
        {"rate": 0.01},
    ),
    "ef_soba": (of(algorithms.ef_soba, compressor=TOP), STEPS),
    "ef_soba_plus with a penalty": (
        of(algorithms.ef_soba_plus, steps=20),
        STEPS | {"penalty": 2},
    ),
    "rafbo_plus": (of(federated.rafbo_plus, capacities=[1.0] * 4), STEPS),
    "fg2u_plus": (of(algorithms.fg2u_plus, inner_steps=4, windows=2, depth=1), STEPS),
    "cd_adam_plus": (
        adam(
            lambda rate: dbo.optim.cd_adam_plus(optax.adam(jnp.asarray(rate)), nodes=4)
        ),
        {"rate": 0.01},
    ),
}


def cell(build, numbers, **options):
    method = build(**numbers)
    state = method.init(0 * DATA + 0.1, 0 * DATA + 0.5)
    state, _ = dbo.run(method, jax.random.key(0), state, DATA, 20, **options)
    return np.asarray(state.x).tobytes() + np.asarray(state.y).tobytes()


@pytest.mark.parametrize(
    "name",
    CELLS,
)
def test_an_edit_takes_effect_and_compiles_nothing(name, compilations):
    build, numbers = CELLS[name]
    first = cell(build, numbers)
    compilations.clear()
    assert cell(build, numbers) == first
    assert not compilations
    for edited, value in numbers.items():
        assert cell(build, numbers | {edited: value / 2}) != first, edited
        assert not compilations, edited


def test_a_checkpoint_tells_two_step_sizes_apart(tmp_path):
    build, numbers = CELLS["c2dfb"]
    first = cell(build, numbers, checkpoint=tmp_path)
    assert cell(build, numbers, checkpoint=tmp_path) == first
    with pytest.raises(ValueError, match="a run with another method"):
        cell(build, numbers | {"lower_step": 0.04}, checkpoint=tmp_path)


def test_a_second_init_of_ef_soba_plus_compiles_nothing(compilations):
    for _ in range(2):
        compilations.clear()
        algorithms.ef_soba_plus(PROBLEM, steps=100).init(0 * DATA, 0 * DATA)
    assert not compilations


@pytest.mark.parametrize(
    "rate", [0.3, 2, np.float32(0.3), np.float64(0.3), np.array(3)]
)
def test_a_rate_promotes_types_as_in_optax(rate):
    ours, theirs = as_optimizer(rate), optax.sgd(rate)
    for dtype in jnp.bfloat16, jnp.float32, jnp.float64:
        v = jnp.full(2, 1.7, dtype)
        assert ours.init(v) == theirs.init(v)
        got, wanted = (tx.update(v, tx.init(v))[0] for tx in (ours, theirs))
        np.testing.assert_array_equal(got, wanted, strict=True)


def test_sites_can_tell_exchanged_step_sizes():
    def read(**steps):
        method = algorithms.c_soba(PROBLEM, **steps)
        given = jax.random.key(0), method.init(0 * DATA, 0 * DATA), DATA
        program, arrays = cache.trace(method.step, *given)
        return constants.arguments(program.jaxpr, arrays)

    assert read(**STEPS) == {"step size": [0.01, 0.05, 0.05]}
    assert read(upper_step=0.05, lower_step=0.01) == {"step size": [0.05, 0.01, 0.01]}
