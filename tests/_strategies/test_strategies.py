"""Strategies against their published lines, and where they end."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._strategies.tracking import _push
from tests.helpers import toys
from tests.reference import decentralized as twins
from tests.reference.gossip import top_k_bytes

C, M, S, T = dbo.channels, dbo.mixing, dbo.strategies, dbo.topology
N, D, STEP, STEPS = toys.N, 4, 0.1, 1200
W = toys.graphs()["erdos_renyi"]
TOP = dbo.compressors.top_k(0.2)
GRAPHS = {"push": toys.graphs()["push"]}  # W for all others
# name: (strategy over a channel, loop)
RULES = {
    "diffusion_cta": (S.diffusion_cta, twins.diffusion_cta),
    "diffusion_atc": (S.diffusion_atc, twins.diffusion_atc),
    "tracking": (S.gradient_tracking, twins.tracking),
    "tracking_atc": (S.gradient_tracking_atc, twins.tracking_atc),
    "extra": (S.extra, twins.extra),
    "exact_diffusion": (S.exact_diffusion, twins.exact_diffusion),
    "nids": (S.nids, twins.nids),
    "push": (None, twins.push),
    "allreduce": (S.allreduce, twins.allreduce),
}
DUAL = ("extra", "exact_diffusion", "nids")

rng = np.random.default_rng(3)
CURVATURE, TARGET = rng.uniform(0.5, 2, (N, D)), 3 * rng.normal(size=(N, D))
BEST = (CURVATURE * TARGET).sum(0) / CURVATURE.sum(0)


def strategy(name, w, optimizer):
    """Over the exact channel that suits it."""
    if name == "push":
        return S.gradient_push(M.mixer(w), optimizer)
    channel = C.server() if name == "allreduce" else C.exact(M.mixer(w))
    return RULES[name][0](channel, optimizer)


def follow(move, curvature, target, steps, noise=0.0):
    """Descend on ``curvature (v - target)^2 / 2``; values before each step, the end."""

    def step(carry, key):
        v, state = carry
        d = curvature * (v - target) + noise * jax.random.normal(key, v.shape, v.dtype)
        return move.update(key, v, d, state)[:2], v

    start = jnp.zeros_like(target)
    keys = jax.random.split(jax.random.key(0), steps)
    return jax.lax.scan(step, (start, move.init(start)), keys)


@functools.cache
def paths():
    """By name: on unlike quadratics, with equal curvature on all graphs, and alone."""

    @jax.jit
    def run(curvature, target):
        found = {}
        for name in RULES:
            full, one = (
                strategy(name, np.full((n, n), 1 / n), optax.sgd(STEP)) for n in (N, 1)
            )
            mean = target.mean(0, keepdims=True)
            over_graph = strategy(name, GRAPHS.get(name, W), optax.sgd(STEP))
            found[name] = (
                follow(over_graph, curvature, target, STEPS),
                follow(full, 1.0, target, 9)[1],
                follow(one, 1.0, mean, 9)[1],
            )
        return found

    return jax.tree.map(np.asarray, run(jnp.asarray(CURVATURE), jnp.asarray(TARGET)))


@pytest.mark.core
@pytest.mark.parametrize("name", RULES)
def test_updates_are_the_published_lines(name):
    (_, path), full, one = paths()[name]
    start, move = RULES[name][1](GRAPHS.get(name, W), STEP)
    v = np.zeros((N, D))
    memory = start(v)
    for found in path[:9]:
        np.testing.assert_allclose(found, v, rtol=0, atol=1e-13)
        v, memory = move(v, CURVATURE * (v - TARGET), memory)
    # On the complete graph, and on one node, the mean is that of plain descent.
    central = TARGET.mean(0) * (1 - (1 - STEP) ** np.arange(9)[:, None])
    np.testing.assert_allclose(full.mean(1), central, rtol=0, atol=1e-13)
    np.testing.assert_allclose(one[:, 0], central, rtol=0, atol=1e-13)


@pytest.mark.core
@pytest.mark.parametrize("name", RULES)
def test_all_but_diffusion_reach_the_optimum_of_the_mean(name):
    (v, state), path = paths()[name][0]
    error = np.abs(v - BEST).max()
    if "diffusion_" in name:
        assert error > 1e-2
        return
    assert error < 1e-10
    slope = CURVATURE * (path[-1] - TARGET)
    if name in DUAL:  # duals sum to zero, and cancel each node's own step
        dual = getattr(state, "dual", None)
        dual = dual.dual if name == "nids" else dual
        np.testing.assert_allclose(dual.sum(0), 0, atol=1e-12)
        np.testing.assert_allclose(dual, -STEP * slope, atol=1e-10)
    elif name != "allreduce":
        np.testing.assert_allclose(state.tracker.sum(0), slope.sum(0), atol=1e-12)
    if name == "push":
        np.testing.assert_allclose(state.weight.mean(), 1, atol=1e-14)
        assert state.weight.min() > 0
        assert np.ptp(state.weight) > 0.1


def test_the_bias_of_diffusion_is_proportional_to_its_step():
    target = jnp.asarray(TARGET)
    mean = target.mean(0, keepdims=True)

    @jax.jit
    @jax.vmap
    def errors(step):
        ends = (
            follow(make(C.exact(M.mixer(W)), optax.sgd(step)), 1.0, target, 4000)[0][0]
            for make in (S.diffusion_cta, S.diffusion_atc)
        )
        return [jnp.linalg.norm(v - mean) for v in ends]

    for long, short in errors(jnp.array([0.02, 0.01])):
        assert short > 1e-2
        assert long / short == pytest.approx(2, rel=0.1)


@pytest.mark.parametrize("name", DUAL[:2])
def test_compressed_channels_and_changing_graphs_need_a_small_dual_gain(name):
    """The published half diverges; 0.1, the default over them, and 0.02 converge."""
    ring = T.metropolis(T.ring(N))
    turns = M.mixer(*T.random_matchings(T.ring(N), 7, seed=0))
    wires = C.choco(M.mixer(ring), TOP, 0.3), C.exact(turns)
    target = jnp.asarray(TARGET)
    mean = target.mean(0, keepdims=True)

    @jax.jit
    @jax.vmap
    def errors(gain):
        moves = (getattr(S, name)(wire, optax.sgd(0.02), gain) for wire in wires)
        ends = [follow(move, 1.0, target, 6000)[0][0] for move in moves]
        return [jnp.abs(v - mean).max() for v in ends]

    for published, default, small in errors(jnp.array([0.5, 0.1, 0.02])):
        assert not published < 1e3
        assert default < 1e-6
        assert small < 1e-6


def test_sums_are_kept_in_float32_for_as_long_as_one_likes():
    """Noise keeps the nodes apart; rounding errors must not add up in the duals."""
    ring, full = M.mixer(T.metropolis(T.ring(N))), M.mixer(np.full((N, N), 1 / N))
    wires = C.exact(ring), C.exact(full), C.choco(ring, TOP, 0.3)
    target = jnp.asarray(TARGET + 100, jnp.float32)

    @jax.jit
    def run(target):
        moves = (S.extra(wire, optax.sgd(0.01), 0.05) for wire in wires)
        return [follow(move, 1.0, target, 20_000, noise=1.0)[0] for move in moves]

    for v, state in run(target):
        assert v.dtype == jnp.float32
        dual = np.asarray(state.dual, float)
        assert np.abs(dual.mean(0)).max() < 1e-5 * np.abs(dual).max()


def test_push_sum_keeps_its_sums_whatever_is_lost():
    """What does not arrive stays with its sender."""
    mix, rounds = M.lossy(M.mixer(GRAPHS["push"]), 0.3), 30
    keys = jax.random.split(jax.random.key(0), rounds)

    @jax.jit
    def run(v):
        def push(held, key):
            return (_push(mix, key, held, 0),) * 2

        held = v, jnp.ones(N)
        at = jax.vmap(lambda key: mix.at(key, jnp.array(0)))(keys)
        return jax.lax.scan(push, held, keys)[1], at

    (shares, weights), at = run(jnp.asarray(TARGET))
    held, ones = TARGET, np.ones(N)
    for t in range(rounds):
        a = np.zeros((N, N))
        np.add.at(a, (np.arange(N)[:, None], mix.neighbours), at[t])
        np.fill_diagonal(a, 0)
        np.fill_diagonal(a, 1 - a.sum(0))
        held, ones = a @ held, a @ ones
        np.testing.assert_allclose(shares[t], held, rtol=0, atol=1e-13)
        np.testing.assert_allclose(weights[t], ones, rtol=0, atol=1e-13)


def test_averages_start_where_a_worker_comes_in():
    """The second worker is absent in the first round."""
    plain = S.allreduce(C.server(), optax.sgd(1.0))
    masks = dbo.Participation(jnp.array([True, False]), 1), None

    @jax.jit
    def average(key):
        found = []
        for from_first in (True, False):
            move, v = S.moving_average(plain, 0.25, from_first), jnp.zeros(2)
            state = move.init(v)
            for mask, d in zip(masks, ([8.0, 8.0], [0.0, 4.0]), strict=True):
                options = {} if mask is None else {"mask": mask}
                v, state, _ = move.update(key, v, jnp.array(d), state, **options)
            found.append(state.average)
        return found

    np.testing.assert_array_equal(average(jax.random.key(0)), [[6, 4], [1.5, 1]])


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_any_transform_fits_and_no_setting_changes_a_type():
    """Schedules in float64, on trees in float32; messages and rounds."""
    rate = optax.exponential_decay(np.float64(0.1), 10, 0.9)
    adam, momentum = optax.adam(rate), optax.sgd(rate, momentum=0.9)
    top = C.choco(M.mixer(W), dbo.compressors.top_k(1), 0.3)
    moves = {n: strategy(n, W, momentum if n in DUAL else adam) for n in RULES}
    moves["tracking, compressed"] = S.gradient_tracking(C.exact(M.mixer(W)), adam, top)
    links, whole = np.count_nonzero(W) - N, 4 * (3 + 2)
    sent = {
        "tracking": (2 * whole, 1),
        "tracking_atc": (2 * whole, 2),
        "tracking, compressed": (whole + top_k_bytes(1, 5, entry=4), 1),
        "push": (2 * whole + 4, 1),
    }
    shapes = {"a": (N, 3), "b": (N, 2)}
    v = {k: jax.ShapeDtypeStruct(shape, jnp.float32) for k, shape in shapes.items()}
    for name, move in moves.items():
        state = jax.eval_shape(move.init, v)
        after = jax.eval_shape(move.update, jax.random.key(0), v, v, state)
        assert jax.tree.leaves(after[:2]) == jax.tree.leaves((v, state)), name
        message, rounds = sent.get(name, (whole, 1))
        if name != "allreduce":
            assert after[2] == dbo.Traffic(message, message * links, rounds)


def test_a_first_state_has_buffers_of_its_own():
    v = jnp.ones_like(TARGET)
    for name in RULES:
        momentum = optax.sgd(0.1, momentum=0.9)
        state = strategy(name, W, momentum).init(v)
        leaves = jax.tree.leaves((v, state))
        assert len({leaf.unsafe_buffer_pointer() for leaf in leaves}) == len(leaves)


def test_nodes_draw_their_own_noise_and_a_server_one_for_all():
    noisy = optax.chain(optax.sgd(0.1), optax.add_noise(1.0, 0.0, key=3))
    for name, different in (("diffusion_atc", N), ("extra", N), ("allreduce", 1)):
        channel = C.server() if name == "allreduce" else C.local()
        move, v = getattr(S, name)(channel, noisy), jnp.zeros((N, 1))
        moved, _, _ = move.update(jax.random.key(0), v, v, move.init(v))
        assert len(set(moved[:, 0].tolist())) == different


def test_bad_parts_say_what_to_write():
    sgd, server, exact = optax.sgd(0.1), C.server(), C.exact(M.mixer(W))
    directed = C.exact(M.mixer(toys.graphs()["exponential"]))
    plain = S.allreduce(server, sgd)
    for make in (S.extra, S.exact_diffusion, S.nids):
        with pytest.raises(ValueError, match=r"between neighbors.*allreduce"):
            make(server, sgd)
        with pytest.raises(ValueError, match=r"symmetric weights.*gradient_push"):
            make(directed, sgd)
        with pytest.raises(ValueError, match=r"dual_gain.* must be > 0; got -0.5"):
            make(exact, sgd, -0.5)
    for call, kind, message in (
        (lambda: S.allreduce(exact, sgd), ValueError, "needs a channel with a server"),
        (lambda: S.diffusion_atc(W, sgd), TypeError, "`channel` must be a Channel"),
        (lambda: S.diffusion_atc(exact, 0.1), TypeError, "`optimizer` must .* float"),
        (lambda: S.gradient_push(exact, sgd), TypeError, r"`gradient_push.* be a Mix"),
        (lambda: S.moving_average(plain, 0), ValueError, r"in \(0, 1\]; got 0"),
        (lambda: S.projected(exact, jnp.tanh), TypeError, "must be a Strategy"),
    ):
        with pytest.raises(kind, match=message):
            call()


@pytest.mark.parametrize("name", ["allreduce", "gradient_tracking"])
def test_one_learning_rate_can_be_set_for_all_nodes(name, key):
    sgd = optax.inject_hyperparams(optax.sgd)(0.1)
    move, v = (
        getattr(dbo.strategies, name)(dbo.channels.server(), sgd),
        jnp.ones((4, 3)),
    )
    state = optax.tree.set(move.init(v), learning_rate=0.25)
    moved, state, _ = jax.jit(move.update)(key, v, v, state)
    np.testing.assert_allclose(moved, 0.75)
    assert optax.tree.get(state, "learning_rate").tolist() == [0.25] * 4
