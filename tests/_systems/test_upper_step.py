"""Every bilevel system takes a number, a schedule or a transform as `upper_step`."""

from functools import partial

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

A, C, F, N, STEPS = dbo.algorithms, dbo.compressors, dbo.federated, 4, 60
KEY, LOWER = jax.random.key(0), {"lower_step": 0.2}
RING = {"graph": dbo.topology.ring(N), "inner_steps": 2}
UPLOADS = LOWER | {"compressor": C.random_k(0.5)}
CLIENTS = LOWER | {"capacities": [1.0] * N, "labels": (None, "unit")}
SYSTEMS = {
    "c2dfb": partial(A.c2dfb, compressor=C.top_k(0.5), **RING, **LOWER),
    "c2dfb_plus": partial(A.c2dfb_plus, steps=STEPS // 2, **RING),
    "c_soba": partial(A.c_soba, **UPLOADS),
    "cm_soba": partial(A.cm_soba, **UPLOADS),
    "ef_soba": partial(A.ef_soba, **UPLOADS),
    "ef_soba_plus": partial(A.ef_soba_plus, steps=STEPS // 2),
    "rabo": partial(F.rabo, **CLIENTS),
    "rafbo": partial(F.rafbo, **CLIENTS),
    "rafbo_plus": partial(F.rafbo_plus, **CLIENTS),
    "fg2u": partial(A.fg2u, inner_steps=2, directions=8, **LOWER),
    "fg2u_plus": partial(A.fg2u_plus, inner_steps=2, windows=1, depth=1, **LOWER),
}
# The hypergradient is 3 everywhere.
SLOPE = dbo.Problem(lambda x, y, b: 3 * x.sum(), lambda x, y, b: y @ y)
ONES = np.ones((N, 2))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["c2dfb", "rafbo_plus", "fg2u_plus"])
def test_the_contract(name):
    inputs = np.random.default_rng(0).normal(size=(N, 32, 4))
    data, backbone = (inputs, np.sign(inputs[..., 0])), nn.Dense(2, param_dtype=float)
    x = {"kernel": np.eye(4, 2, -2) + 0.1, "bias": np.array([0.3, -0.2])}

    def upper(x, y, batch):
        features = jnp.tanh(backbone.apply({"params": x}, batch[0]))
        return jnp.mean((features @ y - batch[1]) ** 2)

    problem = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + 0.05 * y @ y)
    chain = optax.chain(
        optax.clip_by_global_norm(1.0),
        optax.adamw(optax.warmup_cosine_decay_schedule(0, 0.15, 5, STEPS)),
        optax.freeze({"kernel": False, "bias": True}),
    )
    method = SYSTEMS[name](problem, upper_step=chain)
    start = method.init(*dbo.replicate((x, np.zeros(2)), N))
    end, history = dbo.run(method, KEY, start, data, STEPS)
    assert history["upper"][-1] < 0.4  # the first backbone allows no less than 0.9
    np.testing.assert_allclose(end.x["bias"], start.x["bias"], rtol=1e-14)
    assert "did not move" not in " ".join(history.problems())

    for size in 0.1, optax.linear_schedule(0.1, 0, STEPS):
        method = SYSTEMS[name](SLOPE, upper_step=size)
        assert jax.eval_shape(method.init, ONES, ONES).x.shape[1:] == (2,)
    with pytest.raises(ValueError, match="step size"):
        SYSTEMS[name](SLOPE, upper_step=-0.1).init(ONES, ONES)


@pytest.mark.parametrize(
    ("name", "options", "distance"),
    [
        ("ef_soba_plus", {"upper_step": 0.1, "compressor": None}, 0.9),
        ("c2dfb_plus", {"upper_step": lambda t: 0.2 * t, "compressor": None}, 1.8),
        ("rafbo_plus", {"upper_step": 0.1, "local_steps": 2}, 1.8),
        ("rafbo_plus", {"upper_step": optax.sgd(0.1), "local_steps": 2}, 0.9),
    ],
)
def test_three_steps_are_those_of_gradient_descent(name, options, distance):
    method = SYSTEMS[name](SLOPE, **options)
    end, history = dbo.run(method, KEY, method.init(ONES, ONES), ONES, 3)
    np.testing.assert_allclose(end.x, 1 - distance, atol=1e-7)
    np.testing.assert_allclose(history["hypergrad_norm"], 3 * 2**0.5)


def test_arguments_that_conflict_with_a_transform():
    adam = optax.adam(0.1)
    with pytest.raises(ValueError, match="`reach`"):
        SYSTEMS["ef_soba_plus"](SLOPE, upper_step=adam, reach=2.0)
    with pytest.raises(ValueError, match="replaces `server_steps"):
        SYSTEMS["rabo"](SLOPE, upper_step=adam, server_steps=(2, 1, 1)).init(ONES, ONES)
    with pytest.raises(TypeError, match="in `server_steps`"):
        SYSTEMS["rabo"](SLOPE, upper_step=0.1, lower_step=adam).init(ONES, ONES)
