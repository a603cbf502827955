"""Control variates reach the optimum where an optimizer rests at a nonzero gradient."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

RNG = np.random.default_rng(0)
H, CENTERS = RNG.uniform(0.5, 2, (4, 16)), RNG.normal(size=(4, 16))
IS_FREE, DECAY = np.arange(16) >= 12, optax.add_decayed_weights(0.3)
BEST, DECAYED = ((H * CENTERS).mean(0) / (H.mean(0) + d) for d in (0, 0.3))
CASES = {
    "frozen": (
        [optax.stateless(lambda g, _: g * IS_FREE), optax.sgd(0.1)],
        BEST * IS_FREE,
    ),
    "decay": ([DECAY, optax.sgd(0.05)], DECAYED),
    "decay in the momentum": ([DECAY, optax.sgd(0.01, 0.9)], DECAYED),
    "projection": ([optax.sgd(0.05), optax.keep_params_nonnegative()], BEST.clip(0)),
}


@pytest.mark.parametrize("name", CASES)
def test_local_updates(name):
    parts, best = CASES[name]
    given = optax.chain(*parts), optax.sgd(1.0), dbo.channels.server()
    tx = dbo.optim.local_updates(*given, 10, nodes=4, control_variates=True)

    def step(_, carry):
        v, state = carry
        updates, state = tx.update(H * (v - CENTERS), state, v)
        return v + updates, state

    v, _ = jax.lax.fori_loop(0, 3000, step, (0 * H, tx.init(0 * H)))
    np.testing.assert_allclose(v[0], best, atol=1e-5)


@pytest.mark.parametrize(
    ("name", "graph"),
    [
        ("frozen", None),
        ("decay", dbo.topology.ring(4)),
    ],
)
def test_a_lower_step(name, graph, key):
    problem = dbo.Problem(
        lambda x, y, b: y @ y / 2, lambda x, y, b: b[0] @ (y - x - b[1]) ** 2 / 2
    )
    parts, best = CASES[name]
    build = dbo.algorithms.ef_soba_plus if graph is None else dbo.algorithms.c2dfb_plus
    options = {"local_steps": 10, "compressor": None, "bounds": (0, 0), "graph": graph}
    method = build(problem, 300, lower_step=optax.chain(*parts), **options)
    state, _ = dbo.run(method, key, method.init(jnp.zeros(4), 0 * H), (H, CENTERS), 300)
    np.testing.assert_allclose(state.z[0], best, atol=1e-5)
