"""Rounds with a server: both widths agree, absent clients, bytes, refusals."""

import functools

import flax
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._systems.rabo.submodels import draw
from dbojax._tracing import collectives as wire

F = dbo.federated
CLIENTS, D, H, OUT = 5, 3, 6, 2
CAPACITIES, PARTICIPANTS = [1.0, 0.5, 0.5, 0.34, 0.34], {1.0: 1, 0.5: 1, 0.34: 2}
STEPS = {"upper_step": 0.05, "lower_step": 0.1}
LABELS = {"kernel": "_ h", "bias": "h"}, "h _"


def upper(x, y, batch):
    inputs, targets = batch
    hidden = jnp.tanh(inputs @ x["kernel"] + x["bias"][None])
    return jnp.mean((hidden @ y - targets) ** 2)


def lower(x, y, batch):
    return upper(x, y, batch) + 0.1 * jnp.sum(y**2)


PROBLEM = dbo.Problem(upper, lower)


def start():
    rng = np.random.default_rng(0)
    x = {"kernel": rng.normal(size=(1, D, H)), "bias": rng.normal(size=(1, H))}
    return x, rng.normal(size=(1, H, OUT))


def batch():
    rng = np.random.default_rng(1)
    shapes = [(CLIENTS, 4, D), (CLIENTS, 4, OUT)]
    return dbo.Batch(
        *(tuple(map(rng.normal, (0, 0), (1, 1), shapes, strict=True)) for _ in "fg")
    )


def fleet(participants=PARTICIPANTS, **more):
    x, y = start()
    layout = F.layout(jax.tree.map(lambda a: a[0], x), y[0], LABELS)
    return F.fleet(layout, CAPACITIES, participants=participants, **more)


def method(name="rafbo", problem=PROBLEM, channel=None, **settings):
    channel = F.channel(fleet()) if channel is None else channel
    return getattr(F, name)(
        problem, channel=channel, **(STEPS | {"rescale": False} | settings)
    )


def run(algorithm, rounds=2):
    @jax.jit
    def steps(state, data):
        def step(state, q):
            return algorithm.step(jax.random.key(q), state, data)

        return jax.lax.scan(step, state, jnp.arange(rounds))

    return steps(algorithm.init(*start()), batch())


def close(a, b):
    for left, right in zip(jax.tree.leaves(a), jax.tree.leaves(b), strict=True):
        np.testing.assert_allclose(left, right, rtol=1e-12, atol=1e-12)


def solver(problem):
    inner = dbo.hypergradients.descent(problem, optax.sgd(0.1), 2)
    return dbo.oracles.from_hypergradient(dbo.hypergradients.reverse(problem, inner))


QSGD = dbo.compressors.qsgd(7)
EF21 = dbo.channels.ef21(dbo.compressors.top_k(0.3))


@functools.cache
def after_two(name, extracted=True):
    settings = {
        "rafbo": {"channel": F.channel(fleet(), QSGD), "clip": 2.0, "local_steps": 2},
        "rabo": {"clip": 2.0},
        "simfbo": {"channel": F.channel(fleet(None), EF21), "oracle": solver},
        "fednest": {"channel": F.channel(fleet(), QSGD), "terms": 2},
    }
    return run(method(name, extracted=extracted, **settings[name]))


@pytest.mark.slow
def test_smaller_networks_give_the_numbers_of_whole_ones_with_zeros():
    state, metrics = after_two("rafbo")
    other, told = after_two("rafbo", extracted=False)
    close((state[:3], metrics), (other[:3], told))
    assert metrics.traffic == told.traffic
    moves = jax.tree.map(lambda a, b: np.abs(a - b).max(), state.x, start()[0])
    assert min(moves.values()) > 1e-3


def test_names_swap_by_name_alone():
    settings = {"local_steps": 2, "inner_steps": 1, "linear_step": 0.1, "clip": 5.0}
    names = "rabo", "rafbo", "simfbo", "shrofbo", "fedbio", "fednest", "federated"
    for name in names:
        algorithm = method(name, sample=lambda key, data: data, **settings)
        state = jax.eval_shape(algorithm.init, *start())
        after, _ = jax.eval_shape(algorithm.step, jax.random.key(0), state, batch())
        assert jax.tree.map(jnp.shape, after) == jax.tree.map(jnp.shape, state)


def test_a_state_has_buffers_of_its_own():
    (x, y), clients = start(), F.channel(fleet(None), EF21)
    y = jnp.repeat(jnp.asarray(y), CLIENTS, 0)
    for estimator, personal in (("perturbed", True), ("difference", False)):
        more = {"estimator": estimator, "personal": personal}
        state = method("rafbo", channel=clients, **more).init(x, y)
        leaves = [y, *jax.tree.leaves(state)]
        assert len({leaf.unsafe_buffer_pointer() for leaf in leaves}) == len(leaves)


@pytest.mark.slow
def test_modules_take_their_width_from_the_parameters():
    def loss(x, y, batch):
        hidden = jnp.tanh(nn.Dense(len(x["bias"])).apply({"params": x}, batch[0]))
        return jnp.mean((hidden @ y - batch[1]) ** 2)

    def problem(loss):
        return dbo.Problem(loss, lambda x, y, b: loss(x, y, b) + 0.1 * jnp.sum(y**2))

    settings = {"channel": F.channel(fleet(), QSGD), "clip": 2.0, "local_steps": 2}
    state, _ = run(method(problem=problem(loss), **settings))
    close(state[:3], after_two("rafbo")[0][:3])

    def fixed(x, y, batch):
        return jnp.sum(nn.Dense(H).apply({"params": x}, batch[0]) @ y)

    with pytest.raises(flax.errors.ScopeParamShapeError, match="Read widths off"):
        run(method(problem=problem(fixed)))


def test_a_labelled_batch_is_cut_with_the_variables():
    def loss(x, y, batch):
        inputs, targets = batch
        return jnp.mean((inputs @ (y * x) - targets) ** 2) + jnp.sum(y**2)

    layout = F.layout(np.ones(D), np.ones(D), ("f", "f"), ("_ f", "_"))
    clients = F.channel(F.fleet(layout, CAPACITIES))
    inputs, targets = batch().upper
    ends = []
    for extracted in (True, False):
        problem = dbo.Problem(loss, loss)
        algorithm = method("federated", problem, clients, extracted=extracted)
        state = algorithm.init(np.ones((1, D)), np.ones((1, D)))
        step = jax.jit(algorithm.step)
        ends.append(step(jax.random.key(0), state, (inputs, targets[..., 0]))[0])
    close(ends[0][:3], ends[1][:3])


def test_no_second_derivative_is_taken():
    @jax.custom_vjp
    def square(v):  # its gradient comes from the host, where nothing differentiates it
        return jnp.sum(v**2) / 2

    def backward(v, g):
        shape = jax.ShapeDtypeStruct(v.shape, v.dtype)
        return (g * jax.pure_callback(np.asarray, shape, v, vmap_method="sequential"),)

    square.defvjp(lambda v: (square(v), v), backward)
    problem = dbo.Problem(
        lambda x, y, b: jnp.sum((y - b) ** 2) / 2, lambda x, y, b: square(y - x)
    )
    two = F.channel(F.fleet(F.coordinates(np.ones(3), np.ones(3)), [1.0, 1.0]))
    steps = {"upper_step": 0.1, "lower_step": 0.5}
    data = np.stack([np.full(3, 1.0), np.full(3, 3.0)])
    algorithm = method("rafbo", problem, two, **steps)
    state = algorithm.init(np.zeros((1, 3)), np.zeros((1, 3)))
    end, _ = dbo.run(algorithm, jax.random.key(0), state, data, 200)
    np.testing.assert_allclose(end.x, 2.0, atol=1e-6)
    exact = method("rafbo", problem, two, oracle=dbo.oracles.soba, **steps)
    with pytest.raises(ValueError, match="Pure callbacks do not support"):
        jax.eval_shape(exact.step, jax.random.key(0), state, data)


def participants(key, some):
    scores = {"h": jnp.ones(H)}
    parts = draw(some, jax.random.split(key, 3)[0], 0, scores)
    return np.sort(np.concatenate([part.clients for part in parts]))


def test_absent_clients_are_neither_read_nor_written():
    here = participants(jax.random.key(0), fleet())
    absent = np.setdiff1d(np.arange(CLIENTS), here)
    assert absent.size
    spoilt = jax.tree.map(np.copy, batch())
    for leaf in jax.tree.leaves(spoilt):
        leaf[absent] = np.nan
    algorithm = method("rabo")
    first = algorithm.init(*start())
    step = jax.jit(algorithm.step)
    clean, _ = step(jax.random.key(0), first, batch())
    first = first._replace(y=first.y.at[absent].set(jnp.nan))
    state, metrics = step(jax.random.key(0), first, spoilt)
    close((state.x, state.y[here]), (clean.x, clean.y[here]))
    assert np.isfinite(metrics.upper)
    assert np.isnan(state.y[absent]).all()
    assert (np.abs(state.y[here] - first.y[here]).max((1, 2)) > 1e-4).all()


def test_failed_estimates_are_counted():
    """One of five clients has no hypergradient that can be trusted."""
    near = dbo.Problem(
        lambda x, y, b: jnp.sum((y - 1) ** 2), lambda x, y, b: jnp.sum((y - x) ** 2)
    )
    hyper = dbo.hypergradients.cg(near)

    def estimate(key, x, y, state, batch):
        grad, y, state, info = hyper.estimate(key, x, y, state, batch)
        return grad, y, state, info._replace(ok=batch < 1, error=0.2 * batch)

    def oracle(problem):
        del problem
        estimates = hyper._replace(estimate=estimate)
        return dbo.oracles.storm(dbo.oracles.from_hypergradient(estimates), 0.5)

    five = F.channel(F.fleet(F.coordinates(np.ones(2), np.ones(2)), [1.0] * CLIENTS))
    algorithm = method("federated", near, five, oracle=oracle, local_steps=2)
    state = algorithm.init(np.ones((1, 2)), np.ones((1, 2)))
    data = jnp.zeros(CLIENTS).at[2].set(1.0)
    _, metrics = jax.jit(algorithm.step)(jax.random.key(0), state, data)
    np.testing.assert_allclose((metrics.ok, metrics.error), (0.8, 0.2), rtol=1e-6)


def test_entries_that_no_client_holds_do_not_move():
    some = fleet({0.34: 2}, minimum=0, rule=F.static())
    state, metrics = run(method(channel=F.channel(some)))
    (x, y), kept = start(), int(np.ceil(0.34 * H))
    for before, after in ((x["bias"][0], state.x["bias"][0]), (y[0], state.y[0])):
        np.testing.assert_array_equal(before[kept:], after[kept:])
        assert (before[:kept] != after[:kept]).all()
    np.testing.assert_array_equal(state.z[0, kept:], 0)
    assert not np.any(metrics.coverage[:2])


@pytest.mark.slow
def test_bytes_are_those_of_the_arrays_that_cross():
    units = np.array([6, 3, 3, 3])  # of the participants
    x, y = 8 * units * (D + 1), 8 * units * OUT
    _, metrics = after_two("rabo")
    assert metrics.traffic == dbo.Traffic(x[0], 2 * x.sum(), 2, x[0])
    _, metrics = after_two("rafbo")
    one = [jax.tree.map(lambda a: a[0], v) for v in start()]
    x_up, y_up = (sum(leaf.nbytes for leaf in jax.tree.leaves(packed(v))) for v in one)
    assert metrics.traffic.message == x_up + 2 * y_up
    assert metrics.traffic.down == x[0] + 2 * y[0]
    # Up and down: means of y and z, as many as 1 average twice and 3 terms; x twice.
    _, metrics = after_two("fednest")
    assert metrics.traffic.rounds == 2 * (5 + 2)
    assert metrics.traffic.message == 5 * y_up + 2 * x_up
    assert metrics.traffic.down == 6 * y[0] + 2 * x[0]


def packed(v):
    return QSGD.compress(jax.random.key(0), v)


@pytest.mark.parametrize(
    ("name", "settings", "count"),
    [
        ("rafbo", {"inner_steps": 1, "local_steps": 2}, 3),
        ("fednest", {"inner_rounds": 2, "inner_steps": 2, "local_steps": 3}, 7),
    ],
)
def test_samples_are_drawn_anew_for_each_local_step(name, settings, count):
    seen = set()

    def sample(key, data):
        bits = jax.random.key_data(key)
        jax.debug.callback(lambda bits: seen.add(tuple(bits.ravel().tolist())), bits)
        return data

    problem = dbo.Problem(*[lambda x, y, b: jnp.sum((y - x) ** 2)] * 2)
    one = F.channel(F.fleet(F.coordinates(np.ones(1), np.ones(1)), [1.0]))
    algorithm = method(name, problem, one, sample=sample, **settings)
    state = algorithm.init(np.ones((1, 1)), np.ones((1, 1)))
    jax.block_until_ready(jax.jit(algorithm.step)(jax.random.key(0), state, np.ones(1)))
    jax.effects_barrier()
    assert len(seen) == count


def test_server_steps_are_optax_transforms():
    end, _ = run(method(server_steps=(optax.adam(0.01), 1.0, 1.0)), rounds=1)
    moves = np.abs(np.asarray(end.x["kernel"] - start()[0]["kernel"]))
    np.testing.assert_allclose(moves, 0.01, rtol=1e-3)


def test_bad_input_is_refused():
    x, y = start()
    good, narrow = method(), (jax.tree.map(lambda a: a[..., :4], x), y[:, :4])
    gossip = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(CLIENTS)))

    def twice(tree):
        return jax.tree.map(lambda a: np.concatenate([a, a]), tree)

    def step(name, state, data):
        return jax.eval_shape(method(name).step, jax.random.key(0), state, data)

    cases = {
        "one or 3 numbers": lambda: method(local_steps=(1, 2)),
        "got 'symmetric'": lambda: F.channel(fleet(), dbo.channels.exact(gossip)),
        "or a server channel": lambda: F.channel(fleet(), dbo.compressors.qsgd),
        "must have 1 or 5 rows": lambda: good.init(twice(x), twice(y)),
        "the layout's units": lambda: good.init(*narrow),
        "`batch` needs 5 nodes": lambda: step("rafbo", good.init(x, y), y),
        "state` is of another": lambda: step("rabo", good.init(x, y), batch()),
        "needs all 5 clients": lambda: method(channel=F.channel(fleet(), EF21)).init(
            x, y
        ),
        "needs a compressor as uplink": lambda: method(
            "fednest", channel=F.channel(fleet(), EF21)
        ),
        "`terms` >= 0": lambda: method("fednest", terms=-1),
        "`estimator` must be in": lambda: method(estimator="exact"),
    }
    for message, call in cases.items():
        with pytest.raises(ValueError, match=message):
            call()
    with pytest.raises(TypeError, match="`channel` must be"):
        method(channel=fleet())


@pytest.mark.slow
def test_devices_compute_their_own_clients():
    """Twelve clients on four devices, which have different numbers of participants."""
    uplink = dbo.compressors.qsgd(7)
    capacities = [1.0, 1.0, 0.5, 0.5, 0.5, 0.5, 0.34, 0.1, 1.0, 0.34, 0.5, 0.34]
    clients = F.fleet(fleet().layout, capacities, None, {1.0: 1, 0.5: 3, 0.34: 2})
    algorithm = method(
        "rafbo", channel=F.channel(clients, uplink), local_steps=(2, 1, 1)
    )
    rng = np.random.default_rng(2)
    data = rng.normal(size=(12, 500, D)), rng.normal(size=(12, 500, OUT))
    data[0][7] = np.nan  # of a client that never takes part, but may fill a slot
    one, step = algorithm.init(*start()), jax.jit(algorithm.step)
    many, placed = dbo.place((one, data), dbo.mesh(4), 12)
    keys = dbo.place(jax.random.split(jax.random.key(0), 6), dbo.mesh(4), 12)
    compiled = step.lower(keys[0], many, placed).compile()
    for key in keys:
        one, wanted = step(key, one, data)
        many, metrics = compiled(key, many, placed)
        close((many, metrics), (one, wanted))
    assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(many))
    assert sum(wire.wire(compiled).values()) < data[0][0].nbytes


@pytest.mark.slow
def test_clients_need_not_fill_the_devices_of_their_data():
    algorithm, key = method(), jax.random.key(0)
    state, step = algorithm.init(*start()), jax.jit(algorithm.step)
    copies = dbo.place(batch(), dbo.mesh(2), 2)  # of all five clients
    close(step(key, state, copies), step(key, state, batch()))
