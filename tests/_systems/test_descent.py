"""Every method reduces a known error, on a problem that is cheap to compile.

y*(x) = x / a at both nodes, and the upper objectives are least at mean(y) = 2.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests._systems.test_contract import FACTORIES
from tests.helpers.methods import over_samples

A, C, F, H = dbo.algorithms, dbo.channels, dbo.federated, dbo.hypergradients
STEPS, KEY, CURVATURE = 200, jax.random.key(0), np.array([1.0, 1.5])
TARGETS, ZEROS = jnp.array([[1.0, 1.0], [3.0, 3.0]]), np.zeros((2, 2))
PROBLEM = dbo.Problem(
    lambda x, y, target: jnp.sum((y - target) ** 2) / 2,
    lambda x, y, target: jnp.sum(CURVATURE * y**2 / 2 - x * y),
)
SIZES, PAIR = {"upper_step": 0.1, "lower_step": 0.4}, dbo.topology.complete(2)
GOSSIP = SIZES | {"channel": C.exact(dbo.mixing.mixer(np.full((2, 2), 0.5)))}
SERVER, FULL = SIZES | {"channel": C.server()}, SIZES | {"capacities": [1.0, 1.0]}
CLIENTS = SIZES | {"channel": F.channel(F.fleet(F.coordinates(*ZEROS), [1.0, 1.0]))}
UNTUNED = {"steps": STEPS, "compressor": None}
MOVES = {
    name: dbo.strategies.allreduce(C.server(), optax.sgd(size))
    for name, size in {"x": 0.1, "y": 0.4, "z": 0.4}.items()
}
ARGUMENTS = {
    **dict.fromkeys(["d_soba", "dsbo", "gdsbo", "mdbo", "sparkle"], GOSSIP),
    **dict.fromkeys(["soba", "ma_soba", "c_soba", "cm_soba", "ef_soba"], SERVER),
    **dict.fromkeys(["fedbio", "federated", "fednest", "shrofbo", "simfbo"], CLIENTS),
    **dict.fromkeys(["rabo", "rafbo", "rafbo_plus"], FULL),
    "c2dfb": GOSSIP | {"lower_step": 0.1},
    "ma_dsbo": GOSSIP | {"lower_step": 0.1},
    "c2dfb_plus": UNTUNED | {"graph": PAIR},
    "ef_soba_plus": UNTUNED,
    "fg2u": SIZES | {"directions": 2},
    "fg2u_plus": SIZES | {"windows": 1, "depth": 1},
    "personal": {"channel": GOSSIP["channel"], "upper_step": 0.1}
    | {"hyper": H.reverse(PROBLEM, H.descent(PROBLEM, optax.sgd(0.4), 5))},
    "saba": SERVER | {"num_upper": 1, "num_lower": 1},
    "single_loop": MOVES,
}


def end(method, x, y, batch):
    def step(state, key):
        return method.step(key, state, batch)[0], None

    def run():
        return jax.lax.scan(step, method.init(x, y), jax.random.split(KEY, STEPS))[0]

    # Returning only x and y lets the compiler drop the metrics.
    return jax.jit(lambda: run()[:2])()


# `single_loop` is `compose` with one phase, and the other two have tests below.
@pytest.mark.parametrize(
    "name", sorted(FACTORIES.keys() - {"compose", "source_weighting", "single_level"})
)
def test_x_approaches_the_solution(name):
    problem, batch = PROBLEM, TARGETS
    if name == "saba":
        problem = dbo.Problem(*map(over_samples, problem))
        one = dbo.IndexedBatch(np.zeros((2, 1), int), TARGETS[:, None], np.ones(2, int))
        batch = dbo.Batch(one, one)
    x, _ = end(FACTORIES[name](problem, **ARGUMENTS[name]), ZEROS, ZEROS, batch)
    np.testing.assert_allclose(np.mean(x, 0), 2 * CURVATURE, rtol=0.1)


def test_the_source_that_matches_the_validation_data_gets_the_weight():
    problem = dbo.Problem(*[lambda x, y, target: jnp.sum((y - target) ** 2)] * 2)
    method = A.source_weighting(problem, graph=PAIR, **SIZES)
    x, _ = end(method, ZEROS, ZEROS, dbo.InnerBatches(ZEROS + 1, TARGETS[None]))
    assert jax.nn.softmax(x[0])[0] > 0.9


@pytest.mark.parametrize("name", ["cd_adam", "cd_adam_plus"])
def test_an_optimizer_approaches_the_minimum(name):
    rate, sign = optax.cosine_decay_schedule(0.1, STEPS), dbo.compressors.sign()
    given = (rate, sign) if name == "cd_adam" else (optax.adam(rate), sign, sign)
    tx = getattr(dbo.optim, name)(*given, nodes=2, axis_name=None)
    method = A.single_level(dbo.Problem(PROBLEM.upper, PROBLEM.upper), tx)
    np.testing.assert_allclose(end(method, (), ZEROS, TARGETS)[1], 2, rtol=0.1)
