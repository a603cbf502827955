"""Ordinary calls of the optimizers give the result of plain optax, or fail loudly."""

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.compressors import direct
from dbojax.compressors._balanced import by_leaf
from dbojax.compressors._blockwise import keeping_zeros
from dbojax.compressors._chunking import Cut, chunking_of
from dbojax.distributed import rounds

K, CH, S, HERE = dbo.compressors, dbo.channels, dbo.strategies, {"axis_name": None}
RING = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
TARGETS, SGD, MEAN = np.arange(4.0)[:, None] * np.ones(16), optax.sgd(0.1), optax.sgd(1)


def local(channel=None, inner=SGD, every=3, **options):
    return dbo.optim.local_updates(
        inner, MEAN, channel or CH.server(), every, **options
    )


def tracking(channel=None, optimizer=SGD, **place):
    strategy = S.gradient_tracking(channel or CH.exact(RING), optimizer)
    return dbo.communicate(strategy, **place)


def train(tx, params, gradients, steps, mask=lambda t: None, state=None):
    """Return the last parameters and state, given ``gradients(t, params)``."""

    def step(carry, t):
        params, state = carry
        updates, state = tx.update(gradients(t, params), state, params, mask=mask(t))
        return (optax.apply_updates(params, updates), state), None

    return jax.lax.scan(step, (params, state or tx.init(params)), jnp.arange(steps))[0]


def to_targets(t, params, targets=TARGETS):
    return params - jnp.asarray(targets) if params.ndim > 1 else params[None] - targets


# Each optimizer, and the rows of its parameters.
OPTIMIZERS = {
    "cd_adam_plus": (functools.partial(dbo.optim.cd_adam_plus, SGD, None), ()),
    "ef21_sgdm": (functools.partial(dbo.optim.ef21_sgdm, 0.1, K.identity(), 0.5), ()),
    "local_updates": (local, (4,)),
    "local_updates on a ring": (functools.partial(local, CH.exact(RING)), (4,)),
    "tracking": (tracking, (4,)),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_ten_broken_gradients_pass_and_more_give_nan(name):
    make, rows = OPTIMIZERS[name]
    tx, start = make(nodes=4, **HERE), jnp.zeros((*rows, 16))

    # A void step is forgotten at once, but one that a single node skips is not.
    outages = 1 if rows else 2

    @jax.jit
    def end(length):  # of each outage of the last node
        def gradients(t, params):
            is_broken = (t < 50 * outages) & (t % 50 < length)
            return to_targets(t, params).at[3, 5].add(jnp.where(is_broken, jnp.nan, 0))

        return train(tx, start, gradients, 300)[0]

    np.testing.assert_allclose(end(10).mean(), 1.5, atol=1e-6)
    assert np.isnan(end(14)).any(-1).all()


@pytest.mark.parametrize("name", ["cd_adam_plus", "local_updates"])
def test_a_mask_leaves_out_a_broken_worker(name):
    make, rows = OPTIMIZERS[name]
    targets = jnp.asarray(TARGETS).at[3].set(jnp.nan)
    mask = dbo.Participation(np.arange(4) < 3, 3)
    gradients = functools.partial(to_targets, targets=targets)
    tx, start = make(nodes=4, **HERE), jnp.zeros((*rows, 16))
    params, _ = train(tx, start, gradients, 300, lambda t: mask)
    np.testing.assert_allclose(params, 1, atol=1e-6)


def test_a_worker_without_samples_may_have_no_gradient():
    tx, targets = local(samples=[1, 1, 1, 0], nodes=4, **HERE), TARGETS.copy()
    targets[3] = np.nan
    gradients = functools.partial(to_targets, targets=targets)
    np.testing.assert_allclose(train(tx, 0 * TARGETS, gradients, 300)[0], 1, atol=1e-6)


def test_padding_with_a_nan_gradient_does_not_leave_the_largest_site_alone():
    rng = np.random.default_rng(0)
    sites = [rng.normal(size=(m, 3)) for m in (9, 8, 7)]
    data = dbo.shards(sites, sites).lower

    def loss(w, batch):
        unit = batch.data / jnp.linalg.norm(batch.data, axis=1, keepdims=True)
        return batch.mean((unit @ w - 1) ** 2)

    def gradients(t, w):
        return jax.vmap(jax.grad(loss), (None, 0))(w, data)

    tx = dbo.optim.cd_adam_plus(optax.adam(0.1), nodes=3, **HERE)
    assert np.isnan(train(tx, jnp.zeros(3), gradients, 12)[0]).all()


def test_a_void_step_leaves_the_residuals_of_powersgd_finite():
    tx = dbo.optim.powersgd(0.1, 1, nodes=4, **HERE)

    def gradients(t, params):
        rows = to_targets(t, params.ravel()).reshape(4, 4, 4)
        return rows.at[1].add(jnp.where(t == 3, jnp.nan, 0))

    params, _ = train(tx, jnp.zeros((4, 4)), gradients, 300)
    np.testing.assert_allclose(params, 1.5, atol=1e-6)


@pytest.mark.parametrize(
    ("name", "place"),
    [
        ("cd_adam_plus", HERE),
        ("ef21_sgdm", HERE),
        ("cd_adam_plus", {"mesh": dbo.mesh(4)}),
    ],
)
def test_a_worker_that_has_left_stops_counting_until_it_returns(name, place):
    tx = OPTIMIZERS[name][0](nodes=4, **place)

    @jax.jit
    def end(last, targets):
        def mask(t):
            return dbo.Participation((jnp.arange(4) < 3) | (t < 20) | (t > last), 3)

        gradients = functools.partial(to_targets, targets=targets)
        return train(tx, jnp.zeros(16), gradients, 600, mask)[0]

    np.testing.assert_allclose(end(600, TARGETS), 1, atol=1e-6)
    np.testing.assert_allclose(end(200, TARGETS), 1.5, atol=1e-6)


def test_a_stand_in_does_not_make_up_for_a_broken_worker():
    tx = dbo.optim.cd_adam_plus(SGD, None, nodes=4, **HERE)
    mask = dbo.Participation(np.arange(4) < 3, 3)

    def gradients(t, params):
        return to_targets(t, params).at[0].add(jnp.where(t > 30, jnp.nan, 0))

    assert np.isnan(train(tx, jnp.zeros(16), gradients, 50, lambda t: mask)[0]).all()


UNDER_PMAP = {
    "cd_adam_plus": lambda: dbo.optim.cd_adam_plus(SGD),
    "ef21_sgdm": lambda: dbo.optim.ef21_sgdm(0.1, K.top_k(8), 0.5),
    "tracking": lambda: tracking(CH.choco(RING, K.top_k(12), 0.6)),
    "local_updates": lambda: local(CH.ef21(K.top_k(12))),
    "control_variates": lambda: local(control_variates=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", UNDER_PMAP)
def test_copies_of_device_0_resume_under_pmap(name):
    tx = UNDER_PMAP[name]()

    @functools.partial(jax.pmap, axis_name="nodes")
    def run(params, state, target):
        return train(tx, params, lambda t, p: p - target, 300, state=state)

    start = 0 * TARGETS
    half = jax.device_get(run(start, jax.pmap(tx.init, "nodes")(start), TARGETS))
    copies = jax.tree.map(lambda a: np.stack([a[0]] * 4), half)
    for given in half, copies:
        np.testing.assert_allclose(run(*given, TARGETS)[0], 1.5, atol=1e-4)


def two_rates():
    """Return a start, the gradients, an optimizer with two rates, and the loss."""
    rng = np.random.default_rng(0)
    inputs, hours = rng.normal(size=(4, 200, 50)), rng.uniform(0, 100, (4, 200))
    targets = inputs @ rng.normal(size=50) + 5 * np.exp(-0.02 * hours)
    data = inputs, hours, targets + 0.1 * rng.normal(size=hours.shape)

    def loss(p, rows):
        predicted = rows[0] @ p["weights"] + 5 * jnp.exp(-p["decay"] * rows[1])
        return jnp.mean((predicted - rows[2]) ** 2)

    groups = {"weights": optax.adam(3e-2), "decay": optax.adam(1e-4)}
    adam = optax.partition(groups, {name: name for name in groups})
    return {"weights": jnp.zeros(50), "decay": jnp.array(0.01)}, adam, loss, data


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [False, True])
def test_a_leaf_with_small_steps_gets_small_noise(is_local):
    (start, adam, loss, data), axis = two_rates(), 0 if is_local else None
    tx = dbo.optim.cd_adam_plus(adam, nodes=4, **HERE)
    if is_local:
        tx = local(CH.ef14(K.blockwise(4), K.blockwise(4)), adam, 5, **HERE)
        start = dbo.replicate(start, 4)

    def gradients(t, params):
        return jax.vmap(jax.grad(loss), (axis, 0))(params, data)

    params, _ = train(tx, start, gradients, 500)
    assert jax.vmap(loss, (axis, 0))(params, data).mean() < 0.01  # the noise's variance


def test_personal_gives_a_leaf_with_small_gradients_small_noise():
    def upper(x, y, target):
        return jnp.sum((x["large"] - 1e4 * target) ** 2 + (x["small"] - 1) ** 2)

    problem = dbo.Problem(upper, lambda x, y, target: y**2)
    method = dbo.algorithms.personal(problem, upper_step=0.1, compressor=K.blockwise())
    x = dbo.replicate({"large": jnp.zeros(16), "small": jnp.zeros(16)}, 4)
    targets = np.random.default_rng(0).normal(size=(4, 16))
    start = method.init(x, jnp.zeros(4))
    state, _ = dbo.run(method, jax.random.key(0), start, targets, 100)
    np.testing.assert_allclose(state.x["small"], 1, atol=1e-3)


def test_the_factors_of_leaves_are_the_same_in_chunks(key):
    rng, c = np.random.default_rng(0), by_leaf(K.blockwise(4, 8))
    sizes = {3: 1e-6, 0: 1, 29: 1e3, 1: 1e-2, 7: 1, 2: 1e6, 19: 1e-3}
    v = [jnp.asarray(unit * rng.normal(size=size)) for size, unit in sizes.items()]
    chunked = chunking_of(c).at(cut := Cut(v, 3, 24))

    @jax.jit
    def ways(v):
        numbers, rows = jnp.arange(3), chunked.whole.compress(key, v)
        apart = jax.vmap(chunked.compress, (None, 0, 0))(key, cut.chunks(v), numbers)
        return (
            c.decompress(c.compress(key, v), v),
            direct.roundtrip(c)(key, v, v),
            chunked.whole.decompress(apart, v),
            cut.tree(jax.vmap(chunked.decompress)(rows, numbers)),
        )

    chex.assert_trees_all_close(*(found := ways(v)), rtol=1e-9)
    for got, leaf in zip(found[0], v, strict=True):
        assert np.linalg.norm(got - leaf) <= np.linalg.norm(leaf)


def test_zeros_stay_exact_without_a_bias_or_a_byte(key):
    c, plain = keeping_zeros(), K.blockwise(4, 128, unbiased=True)
    dense = jax.random.normal(key, (343,))  # the last block has padding
    sparse = dense.at[:200:3].set(0).at[-1].set(0)

    @functools.partial(jax.jit, static_argnums=0)
    def sent(c, v):
        keys = jax.random.split(key, 400)
        return jax.vmap(lambda key: c.decompress(c.compress(key, v), v))(keys)

    found = sent(c, sparse)
    assert not found[:, sparse == 0].any()
    np.testing.assert_allclose(found.mean(0), sparse, atol=0.2)
    np.testing.assert_allclose(sent(c, dense), sent(plain, dense), atol=1e-12)
    assert direct.message_bytes(c, dense) == direct.message_bytes(plain, dense)


def test_dp_sgd_is_refused_at_the_server_and_works_as_the_error_says():
    private = optax.contrib.dpsgd(0.5, 5.0, 0.1, key=0)
    tx, params = dbo.optim.cd_adam_plus(private, nodes=4, **HERE), jnp.zeros(16)
    with pytest.raises(ValueError, match=r"each example.*dbo\.per_node"):
        tx.init(params)
    aggregate = optax.contrib.differentially_private_aggregate(99.0, 0.0, key=0)
    plus = dbo.optim.cd_adam_plus(SGD, None, nodes=4, **HERE)
    tx = optax.chain(dbo.per_node(aggregate, nodes=4), plus)
    examples = jnp.stack([TARGETS - 1, TARGETS + 1], 1)
    updates, _ = jax.jit(tx.update)(examples, tx.init(params), params)
    np.testing.assert_allclose(updates, -0.15)


NOISY = optax.chain(optax.add_noise(1.0, 0.0, key=0), optax.sgd(1.0))


def test_copied_workers_draw_their_own_noise():
    tx, params = local(inner=NOISY, every=9, **HERE), jnp.ones((2, 5))
    params, state = dbo.optim.resize(tx.init(params), params, 4)
    updates, _ = jax.jit(tx.update)(0 * params, state, params)
    assert len(np.unique(updates)) == updates.size


def one_round(tx, loss, directory):
    protocol = dbo.optim.protocol(tx, loss, np.zeros(2000))
    server = rounds.Server(protocol, directory / "server")

    def load(client, t, directory):
        return np.float64(client)

    requests = server.requests(range(4)).items()
    replies = {c: rounds.reply(protocol, load, c, directory, r) for c, r in requests}
    return server.finish(replies), server.model


def test_real_clients_draw_their_own_noise(tmp_path):
    tx = local(inner=NOISY, every=1, nodes=4)
    _, model = one_round(tx, lambda w, _: 0 * w.sum(), tmp_path)
    assert np.std(model) == pytest.approx(0.5, abs=0.05)


def test_a_real_client_without_a_finite_gradient_is_reported(tmp_path):
    report, _ = one_round(local(nodes=4), lambda w, client: w.sum() / client, tmp_path)
    assert (report.counted, list(report.absent)) == ((1, 2, 3), [0])


@pytest.mark.parametrize("fragments", [1, 2])
def test_sent_counts_forced_and_omitted_exchanges(fragments):
    params = [jnp.ones((4, 750), "float32"), jnp.ones((4, 250), "float32")]
    tx = local(every=4, fragments=fragments, **HERE)
    state, update = tx.init(params), jax.jit(tx.update, static_argnames="sync")
    for sync in [True] * 3 + [False] * 5 + [None] * 10:
        _, state = update(params, state, params, sync=sync)
    # The first of two fragments was also sent in the last step.
    exchanges = 3 + 2 + 0.75 * (fragments == 2)
    used = dbo.optim.sent(state, params, link=8)
    assert used == pytest.approx(
        (exchanges * 8e-3, exchanges * 4e-3 / 60, 0.144, 1.2e-3)
    )
    with pytest.raises(TypeError, match="positional"):  # a period is no `link`
        dbo.optim.sent(state, params, 4)


@pytest.mark.parametrize("count", [3e9, 3 * 10**9, np.prod([3000, 10**6]), 2**70])
def test_a_count_that_would_wrap_is_refused(count):
    with pytest.raises(ValueError, match=r"below 2³¹.*traffic \* count"):
        dbo.Traffic(1, 1).times(count)
    assert dbo.Traffic(1, 3).times(2**31 - 1).total == 3 * (2**31 - 1)
