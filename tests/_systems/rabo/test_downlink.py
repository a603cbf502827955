"""A server that compresses the sub-models."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax import federated
from dbojax._helpers import _trees

C, KEY = dbo.compressors, jax.random.key(0)
STEPS = {"upper_step": 0.2, "lower_step": 0.3}
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2) / 2, lambda x, y, b: jnp.sum((y - x) ** 2) / 2
)
X, Y, DATA = np.linspace(0.3, 2.9, 8), np.linspace(-1, 1, 8), np.sqrt([1, 2, 50])
ROUNDING = dbo.Compressor(
    lambda key, v: jnp.round(2 * v).astype(jnp.int8),
    lambda codes, like: codes.astype(like.dtype) / 2,
)


def mixed(**options):
    return federated.rafbo(
        PROBLEM, capacities=[1, 0.5, 0.5], labels=("unit", "unit"), **STEPS | options
    )


@pytest.mark.filterwarnings("ignore:`downlink`")
def test_the_server_applies_moves_from_rounded_values_to_its_exact_ones():
    method = federated.rafbo(
        PROBLEM,
        capacities=[1] * 3,
        oracle=dbo.oracles.soba,
        downlink=ROUNDING,
        bounds=(0.7, None),  # which rounds to 0.5
        **STEPS,
    )
    state, history = dbo.run(method, KEY, method.init(X[None], Y[None]), DATA, 5)
    x, y, z = X.clip(0.7), Y, 0 * Y
    for _ in range(5):
        a, b, c = (np.round(2 * v) / 2 for v in (x, y, z))
        x = (x - 0.2 * c).clip(0.7)
        y, z = y - 0.3 * (b - a.clip(0.7)), z - 0.3 * (c - b + DATA.mean())
    np.testing.assert_allclose(np.concatenate(state[:3]), [x, y, z], atol=1e-12)
    assert history["down_bytes"][0] == 3 * 8
    assert history["total_bytes"][0] == 3 * 3 * 8 * (1 + 8)


@pytest.mark.parametrize(
    "options",
    [
        {"compressor": C.qsgd(7), "bounds": (np.linspace(0.5, 1, 8), None)},
        {"personal": True, "extracted": False},
    ],
)
@pytest.mark.filterwarnings("ignore:`downlink` changes x")
def test_real_clients_equal_the_simulation_and_get_the_counted_bytes(options):
    method = mixed(downlink=C.qsgd(3), **options)
    state, step = method.init(X[None], Y[None]), jax.jit(method.step)
    protocol = federated.protocol(method, X, Y)
    server, own = protocol.init_server(), [protocol.init_client()] * 3
    for t, key in enumerate(jax.random.split(KEY, 3)):
        state, metrics = step(key, state, DATA)
        sent, answers = protocol.send(key, server, dict.fromkeys(range(3), True)), {}
        for i, message in sent.items():
            answers[i], own[i] = protocol.answer(key, t, i, own[i], message, DATA[i])
            found = message, answers[i]
            chex.assert_trees_all_equal_shapes_and_dtypes(
                found, protocol.shapes(i, True)
            )
        server, _ = protocol.aggregate(key, server, answers)
        assert metrics.traffic.total == _trees.nbytes((sent, answers))
    np.testing.assert_allclose(protocol.model(server).x, state.x[0], atol=1e-12)
    assert not np.allclose(state.x[0], X)


@pytest.mark.slow
def test_a_mesh_equals_one_device_and_clients_round_independently():
    n = 8
    method = federated.rafbo(
        PROBLEM,
        capacities=[1, 0.5] * (n // 2),
        labels=("unit", "unit"),
        downlink=C.qsgd(1),
        keep=False,
        **STEPS,
    )
    start, data = method.init(X[None], Y[None]), np.arange(float(n))
    ends = [
        dbo.run(method, KEY, start, own, 3)[0]
        for own in (data, dbo.place(data, dbo.mesh(n)))
    ]
    chex.assert_trees_all_close(*ends, atol=1e-12)
    protocol = federated.protocol(method, X, Y)
    sent = protocol.send(KEY, protocol.init_server(), {0: True, 2: True})
    assert not jax.tree.all(jax.tree.map(np.array_equal, sent[0], sent[2]))


def test_a_biased_downlink_warns_and_a_wrong_one_is_refused():
    two_bits = C.blockwise(4, unbiased=True)
    for biased in C.top_k(0.5), ROUNDING, two_bits:
        with pytest.warns(dbo.BiasWarning, match="`downlink` is biased on 4 entries"):
            mixed(downlink=biased).init(X[None], Y[None])
    with pytest.warns(dbo.BiasWarning, match="`downlink` is biased on 4 entries"):
        federated.protocol(mixed(downlink=two_bits), X, Y).init_server()
    mixed(downlink=two_bits).init(np.ones((1, 128)), np.ones((1, 1024)))
    for fine in C.int8(), C.cast(jnp.float16), C.qsgd(1)._replace(omega=None):
        mixed(downlink=fine).init(X[None], Y[None])
    with pytest.raises((TypeError, ValueError), match="`downlink`"):
        mixed(downlink=dbo.channels.server()).init(X[None], Y[None])


def test_the_warning_sees_small_clients_small_leaves_and_bounds():
    two_bits, long = C.blockwise(4, unbiased=True), np.ones((1, 300))
    leaves = [long, long[:, :3]]

    def start(v, capacities=(1,), **options):
        federated.rafbo(PROBLEM, capacities=capacities, **STEPS | options).init(v, v)

    tiny = {"capacities": [1, 0.01], "labels": ("unit", "unit"), "downlink": two_bits}
    with pytest.warns(dbo.BiasWarning, match="biased on 3 entries"):
        start(long, **tiny)
    with pytest.warns(dbo.BiasWarning, match="biased on 303 entries"):
        start(leaves, downlink=C.per_leaf(two_bits))
    with pytest.warns(dbo.BiasWarning, match="about 100 %.*one-sided"):
        start(long, downlink=C.random_k(0.5), bounds=(0, 2))
    start(long, **tiny, keep=True)
    start(long, **tiny, participants={1.0: 1})
    start(leaves, downlink=two_bits)
    start(long, downlink=C.int8(), bounds=(0, 2))
