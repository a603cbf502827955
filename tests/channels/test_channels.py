"""Every channel against its loop over nodes, on one device, on eight, and by itself."""

import functools
import pickle
import re
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._tracing import collectives as wire
from tests.helpers import toys
from tests.reference import gossip as reference

C, M, T = dbo.channels, dbo.mixing, dbo.topology
N, D, ROUNDS, GAMMA = toys.N, 12, 5, 0.3
W = toys.graphs()["erdos_renyi"]
TOP, RANDOM = dbo.compressors.top_k(2), dbo.compressors.random_k(3)
top = reference.top_k(2)
MATCHINGS = T.random_matchings(W > 0, 5, seed=0)
MIX, DIRECTED = M.mixer(W), M.mixer(toys.graphs()["exponential"])
LOSSY = {
    "exact, losses": M.absent(M.lossy(MIX, 0.3), [2], 1, 3),
    "links, losses": M.lossy(M.mixer(*MATCHINGS), 0.3),
}
# name: (channel, matrices that take turns, loop)
GOSSIP = {
    "exact": (C.exact(MIX, GAMMA), [W], reference.exact),
    "exact, complete": (
        C.exact(M.mixer(np.full((N, N), 1 / N)), GAMMA),
        [np.full((N, N), 1 / N)],
        reference.exact,
    ),
    "exact, turns": (
        C.exact(M.mixer(*T.one_peer_exponential(N)), GAMMA),
        T.one_peer_exponential(N),
        reference.exact,
    ),
    "exact, losses": (C.exact(LOSSY["exact, losses"], GAMMA), None, reference.exact),
    "choco": (C.choco(MIX, TOP, GAMMA), [W], reference.choco),
    "choco, directed": (
        C.choco(DIRECTED, TOP, GAMMA),
        [toys.graphs()["exponential"]],
        reference.choco,
    ),
    "links": (C.choco_links(MIX, TOP, GAMMA), [W], reference.choco_links),
    "links, losses": (
        C.choco_links(LOSSY["links, losses"], TOP, GAMMA),
        None,
        reference.choco_links,
    ),
}
# name: (channel, settings of the loop)
SERVER = {
    "server": (C.server(), {}),
    "server, both ways": (C.server(TOP, TOP), {"up": top, "down": top}),
    "ef14": (C.ef14(TOP), {"up": top, "residual": True}),
    "ef14, both ways": (
        C.ef14(TOP, TOP, decay=0.7),
        {"up": top, "down": top, "residual": True, "decay": 0.7},
    ),
    "ef14, per sender": (
        C.ef14(TOP, per_sender=True),
        {"up": top, "residual": True, "per_sender": True},
    ),
    "ef21": (C.ef21(TOP), {"up": top, "rate": 1, "gain": None}),
    "ef21, both ways": (
        C.ef21(TOP, TOP),
        {"up": top, "down": top, "rate": 1, "gain": None},
    ),
    "diana": (C.diana(TOP, rate=0.4), {"up": top, "rate": 0.4, "gain": 1}),
    "diana, both ways": (
        C.diana(TOP, TOP, rate=0.4, gain=None),
        {"up": top, "down": top, "rate": 0.4, "gain": None},
    ),
    "smoothed": (
        C.smoothed(C.ef21(TOP), 0.25),
        {"up": top, "rate": 1, "gain": None, "average": 0.25},
    ),
}
DRAWN = {
    "choco, drawn": C.choco(MIX, dbo.compressors.scaled(RANDOM), GAMMA),
    "links, drawn": C.choco_links(
        LOSSY["links, losses"], dbo.compressors.scaled(RANDOM), GAMMA
    ),
    "diana, drawn": C.diana(RANDOM, RANDOM),
}
GENERATORS = ("threefry2x32", "rbg", "unsafe_rbg")
CHANNELS = {name: parts[0] for name, parts in (GOSSIP | SERVER).items()} | DRAWN


def split(rows):
    """A tree from rows of 12 numbers."""
    return {"a": rows[..., :3], "b": rows[..., 3:].reshape(*rows.shape[:-1], 3, 3)}


def joined(tree):
    b = np.asarray(tree["b"])
    return np.concatenate([tree["a"], b.reshape(*b.shape[:-2], 9)], axis=-1)


VALUES = np.random.default_rng(7).normal(size=(ROUNDS, N, D))
KEYS = jax.random.split(jax.random.key(3), ROUNDS)
MASKS = np.random.default_rng(1).permuted(
    np.tile(np.arange(N) < 5, (ROUNDS, 1)), axis=1
)


def sent(channel, state, values, keys, masks=None):
    """The last state; what the nodes hold after each exchange, and the meter of one."""

    def one(state, inputs):
        v, key, mask = inputs
        options = {} if mask is None else {"mask": dbo.Participation(mask, 5)}
        held, state, traffic = channel.send(key, v, state, **options)
        return state, (held, traffic)

    return jax.lax.scan(one, state, (values, keys, masks))


def start(values):
    """Known at the start: zeros, on the devices of the values."""
    zeros = dbo.nodes.zeros(jax.tree.map(lambda leaf: leaf[0], values))
    return {name: channel.init(zeros) for name, channel in CHANNELS.items()}


def everything(values, keys):
    states = start(values)
    return {k: sent(c, states[k], values, keys)[1] for k, c in CHANNELS.items()}


@jax.jit
def program(values, keys, masks):
    """Everything, the same with some workers absent, and the weights that held."""
    states = start(values)
    some = {k: sent(CHANNELS[k], states[k], values, keys, masks)[1] for k in SERVER}
    at = {
        name: jax.vmap(mix.at)(keys, jnp.arange(ROUNDS)) for name, mix in LOSSY.items()
    }
    return everything(values, keys), some, at


@functools.cache
def on_one_device():
    return program(split(VALUES), KEYS, MASKS)


@pytest.mark.core
@pytest.mark.parametrize("name", GOSSIP)
def test_gossip_equals_the_loop_over_links_and_keeps_the_mean(name):
    _, ws, loop = GOSSIP[name]
    every, _, at = on_one_device()
    if name in LOSSY:
        ws = np.zeros((ROUNDS, N, N))
        here = np.arange(N)[:, None]
        np.add.at(ws, (slice(None), here, LOSSY[name].neighbours), at[name])
    found, wanted = joined(every[name][0]), loop(ws, VALUES, GAMMA, top)
    np.testing.assert_allclose(found, wanted, rtol=0, atol=1e-14)
    np.testing.assert_allclose(found.mean(1), VALUES.mean(1), rtol=0, atol=1e-15)
    assert np.abs(found - VALUES).max() > 0.1


@pytest.mark.core
@pytest.mark.parametrize("name", SERVER)
def test_a_server_equals_the_loop_over_workers(name):
    every, some, _ = on_one_device()
    for found, masks in ((every, np.ones_like(MASKS)), (some, MASKS)):
        held = joined(found[name][0])
        wanted = reference.with_server(VALUES, masks, **SERVER[name][1])
        np.testing.assert_allclose(held[:, 0], wanted, rtol=0, atol=1e-14)
        np.testing.assert_array_equal(held, np.tile(held[:, :1], (1, N, 1)))


@functools.cache
def placed():
    """Values on eight devices, and the states that begin there."""
    mesh = dbo.mesh(N)
    values = dbo.place(split(VALUES), mesh, axis=1)
    return values, jax.jit(start)(values)


@functools.cache
def in_shard_map():
    """Everything in one program of the user's own."""
    rows = jax.P(None, "nodes")
    mapped = jax.shard_map(
        lambda values, keys: {k: v[0] for k, v in everything(values, keys).items()},
        mesh=dbo.mesh(N),
        in_specs=(rows, jax.P()),
        out_specs=rows,
        check_vma=False,
    )
    return jax.jit(mapped)(split(VALUES), KEYS)


def mean_of_turns(program):
    """Count the bytes between devices with each branch of a changing graph in turn."""
    text, choice = program.as_text(), re.compile(r"(?<=branch_computations=\{)[^}]*")
    turns = max((len(each.split(",")) for each in choice.findall(text)), default=1)

    def count(turn):
        def chosen(match):
            branches = match[0].split(",")
            return branches[turn] if len(branches) == turns else match[0]

        alone = types.SimpleNamespace(as_text=lambda: choice.sub(chosen, text))
        return sum(wire.wire(alone).values())

    return np.mean([*map(count, range(turns))])


@pytest.mark.slow
@pytest.mark.parametrize("name", CHANNELS)
def test_devices_make_no_difference_and_send_what_the_meter_says(name):
    channel, (values, states) = CHANNELS[name], placed()
    send = jax.jit(functools.partial(sent, channel))
    program = send.lower(states[name], values, KEYS).compile()
    state, (held, traffic) = program(states[name], values, KEYS)
    alone = on_one_device()[0][name]
    assert traffic == alone[1]
    for found in (held, in_shard_map()[name]):
        np.testing.assert_allclose(joined(found), joined(alone[0]), rtol=0, atol=1e-14)
    if isinstance(state, M.Public):  # to the last bit, or copies would part
        mix = DIRECTED if "directed" in name else MIX
        heard = mix.weights[0, :, 1:] > 0
        wanted = joined(state.own)[mix.neighbours[:, 1:]][heard]
        np.testing.assert_array_equal(joined(state.copies)[heard], wanted)
    if channel.kind == "server":
        # Messages cross, or sums of what they say, whichever is less.
        dense = (1 + ("sender" in name)) * 8 * D
        total = (N - 1) * min(N * traffic.message, 2 * dense)
    else:
        total = traffic.total
    assert round(mean_of_turns(program) / ROUNDS) == total


@pytest.mark.slow
@pytest.mark.parametrize("generator", ["rbg", "unsafe_rbg"])
def test_all_generators_give_the_nodes_the_same_numbers(generator):
    """On eight devices as on one, where the laws are tested with `threefry2x32`."""
    names, (values, states) = [*DRAWN, *LOSSY], placed()
    keys = jax.random.split(jax.random.key(3, impl=generator), ROUNDS)

    @jax.jit
    def run(states, values, keys):
        return {k: sent(CHANNELS[k], states[k], values, keys)[1][0] for k in names}

    found = run(states, values, keys)
    wanted, _, _ = program(split(VALUES), dbo.nodes.threefry(keys), MASKS)
    for name in names:
        held = joined(found[name])
        np.testing.assert_allclose(held, joined(wanted[name][0]), rtol=0, atol=1e-14)


@pytest.mark.core
def test_absent_workers_send_nothing_and_miss_no_difference():
    """Up 2 entries with their positions; down 12 numbers, or as up."""
    up, dense, n, present = 2 * 8 + 4, 8 * D, N, 5
    every, some, _ = on_one_device()
    for name, down, listeners in (
        ("ef21", dense, present),
        ("smoothed", dense, present),
        ("ef21, both ways", up, n),
        ("ef14, both ways", up, n),
    ):
        assert every[name][1] == dbo.Traffic(up, n * (up + down), 2, down)
        total = present * up + listeners * down
        assert some[name][1] == dbo.Traffic(up, total, 2, down)


@pytest.mark.parametrize("generator", GENERATORS)
def test_drawn_messages_are_independent_between_workers(generator):
    """So the error of the mean is omega / n^2 times the sum of the squares."""
    v, channel, draws = VALUES[0], C.server(RANDOM), 4000

    @jax.jit
    @jax.vmap
    def mean(key):
        return channel.send(key, jnp.asarray(v), channel.init(v))[0][0]

    keys = jax.random.split(jax.random.key(0, impl=generator), draws)
    off = np.asarray(mean(keys)) - v.mean(0)
    assert np.all(np.abs(off.mean(0)) < 5 * off.std(0) / draws**0.5)
    errors = (off**2).sum(1)
    law = (D / 3 - 1) * (v**2).sum() / N**2
    assert abs(errors.mean() - law) < 5 * errors.std() / draws**0.5


@pytest.mark.parametrize("generator", GENERATORS)
def test_links_fail_both_ways_at_once_and_each_by_itself(generator):
    draws, rate = 4000, 0.3
    keys = jax.random.split(jax.random.key(0, impl=generator), draws)
    at = jax.jit(jax.vmap(lambda key: M.lossy(MIX, rate).at(key, 0)))(keys)
    up = np.zeros((draws, N, N))
    up[:, np.arange(N)[:, None], MIX.neighbours] = np.asarray(at) > 0
    np.testing.assert_array_equal(up, up.mT)
    links = up[:, *np.nonzero(np.triu(W, 1))]
    error = (rate * (1 - rate) / draws) ** 0.5
    assert np.abs(links.mean(0) - (1 - rate)).max() < 5 * error
    together = np.corrcoef(links.T) - np.eye(links.shape[1])
    assert np.abs(together).max() < 5 / draws**0.5


def test_send_uses_an_exchange_that_was_replaced():
    def twice(key, v, state):
        change, state, traffic = channel.exchange(key, v, state)
        return 2 * change, state, 2 * traffic

    channel, v = C.exact(MIX), jnp.asarray(VALUES[0])
    mixed, _, _ = channel.send(KEYS[0], v, channel.init(v))
    again, _, traffic = channel._replace(exchange=twice).send(KEYS[0], v, 0)
    np.testing.assert_allclose(again - v, 2 * (mixed - v), atol=1e-14)
    assert traffic.rounds == 2


def test_many_neighbours_and_short_floats():
    """Beyond 16 slots a matrix product; NumPy in float64 is the judge."""
    w = T.metropolis(T.erdos_renyi(30, 0.8, seed=0))
    v = np.random.default_rng(0).normal(size=(30, 4, 2)).astype(np.float32)
    wanted = np.einsum("ij,jkl->ikl", w, v.astype(float))
    for mix in (M.mixer(w), M.dense(jnp.asarray(w))):
        found = jax.jit(mix.apply)(jnp.asarray(v))
        assert found.dtype == np.float32
        np.testing.assert_allclose(found, wanted, rtol=0, atol=1e-6)


def test_rounded_weights_do_not_move_the_mean():
    """1/3 in bfloat16 is 0.334: three of them would add 0.2 % in each exchange."""
    v = 1 + 0.3 * np.random.default_rng(0).normal(size=(10, 200))

    @functools.partial(jax.jit, static_argnums=1)
    def exchange(v, channel):
        def once(_, v):
            return channel.send(KEYS[0], v, jnp.int32(0))[0]

        return jax.lax.fori_loop(0, 2000, once, v)

    w = T.metropolis(T.ring(10))
    for short, values, tolerance in (
        (w, jnp.bfloat16, 1e-3),
        (w, jnp.float16, 1e-4),
        (w.astype(np.float32), jnp.float64, 1e-12),
    ):
        start = jnp.asarray(v, values)
        after = exchange(start, C.exact(M.mixer(short)))
        drift = np.asarray(after, float).mean() / np.asarray(start, float).mean() - 1
        assert abs(drift) < tolerance, values


@pytest.mark.parametrize("residual", [False, True])
def test_the_decay_of_a_link_acts_on_its_residual_alone(residual, key):
    exact = dbo.compressors.identity()
    link = dbo.channels.Link(exact, lambda d: 0.5, residual, gain=1.0, decay=0.9)
    channel, v = dbo.channels.over_server(link, link), jnp.arange(6.0).reshape(2, 3)
    state, send = channel.init(0 * v), jax.jit(channel.send)
    for _ in range(3):  # without compression, every estimate is exact
        mean, state, _ = send(key, v, state)
        np.testing.assert_allclose(mean[0], v.mean(0))


def test_masks_of_any_type_name_the_workers():
    v = jnp.arange(4.0)[:, None]
    for here in (
        [True, False, True, False],
        np.array([2, 0, 2, 0]),
        jnp.eye(4)[::2].sum(0),
    ):
        for channel in (C.server(), C.smoothed(C.server(), 0.5)):
            mask = dbo.Participation(here, 2)
            mean, _, _ = channel.send(KEYS[0], v, channel.init(v), mask=mask)
            assert mean[:, 0].tolist() == [1] * 4


def test_a_participant_without_a_finite_value_is_not_left_out_in_silence():
    v, here = jnp.array([[1.0], [jnp.nan], [3.0], [jnp.nan]]), jnp.arange(4) < 3
    for channel in (C.server(), C.server(chunks=True), C.ef14(TOP)):
        state = channel.init(jnp.zeros_like(v))
        for mask, mean in ((here, np.nan), (here & (v[:, 0] > 0), 2), (None, 2)):
            mask = dbo.Participation(mask, 3 if mask is here else 2)
            found, _, _ = channel.send(KEYS[0], v, state, mask=mask)
            np.testing.assert_array_equal(found, np.full((4, 1), mean))


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float32])
def test_values_keep_their_type_and_a_server_remembers_in_float32(dtype):
    v = split(jnp.zeros((N, D), dtype))
    gamma = jnp.asarray([0.5], jnp.float64)[0]
    wide = {"wide gamma": C.exact(MIX, gamma), "wide choco": C.choco(MIX, TOP, gamma)}
    for name, channel in (CHANNELS | wide).items():
        state = jax.eval_shape(channel.init, v)
        held, after, _ = jax.eval_shape(channel.send, KEYS[0], v, state)
        assert {leaf.dtype for leaf in jax.tree.leaves(held)} == {np.dtype(dtype)}
        before, after = (
            [(leaf.shape, leaf.dtype) for leaf in jax.tree.leaves(tree)]
            for tree in (state, after)
        )
        assert before == after
        if name in SERVER:
            assert {kind for _, kind in after} <= {np.dtype("float32"), np.dtype(bool)}


def test_old_pickles_find_the_classes_of_states():
    for name in ("ServerState", "SmoothedState", "_LinkCopies"):
        assert pickle.loads(f"cdbojax.channels\n{name}\n.".encode()).__name__ == name


def test_a_first_state_has_buffers_of_its_own():
    """So that it can be donated together with the values."""
    v = jnp.asarray(VALUES[0])
    for channel in CHANNELS.values():
        leaves = [leaf for leaf in jax.tree.leaves((v, channel.init(v))) if leaf.size]
        assert len({leaf.unsafe_buffer_pointer() for leaf in leaves}) == len(leaves)


def test_bad_parts_and_values_say_what_to_write():
    push, biased = M.mixer(T.push_weights(T.star(N))), TOP._replace(delta=None)
    choco, v = C.choco(MIX, TOP, 0.3), jnp.ones((N, 2))
    early = choco.init(v)
    late = dbo.place(v, dbo.mesh(N))
    for call, kind, message in (
        (lambda: C.exact(MIX, 0), ValueError, r"in \(0, 1\]; got 0"),
        (lambda: C.choco(MIX, TOP, 1.5), ValueError, r"in \(0, 1\]; got 1.5"),
        (lambda: C.exact(MIX, "0.5"), TypeError, "must be a number > 0; got '0.5'"),
        (lambda: C.exact(push), ValueError, r"gradient_push"),
        (lambda: C.exact(M.lossy(DIRECTED, 0.1)), ValueError, r"`dbo.*a \+ a\.T"),
        (lambda: C.choco(W, TOP, 0.3), TypeError, "must be a Mix.* got ndarray"),
        (lambda: C.choco(MIX, RANDOM, 0.3), ValueError, r"needs a contraction.*scaled"),
        (lambda: C.choco(M.lossy(MIX, 0.1), TOP, 0.3), ValueError, "choco_links"),
        (lambda: C.choco_links(DIRECTED, TOP, 0.3), ValueError, "symmetric"),
        (
            lambda: C.ef21(RANDOM),
            ValueError,
            r"contraction.*scaled",
        ),
        (lambda: C.ef14(TOP, biased), ValueError, "one with `delta`"),
        (lambda: C.ef14(3), TypeError, "must be a Compressor.* got int"),
        (lambda: C.diana(TOP), ValueError, "needs an unbiased uplink"),
        (lambda: C.diana(RANDOM, biased), ValueError, "needs a downlink that declares"),
        (lambda: C.smoothed(choco, 0.5), ValueError, "needs a channel with a server"),
        (lambda: C.smoothed(C.server(), 2), ValueError, r"in \(0, 1\]; got 2"),
        (lambda: C.diana(RANDOM, gain=-1), ValueError, "`gain` must be > 0"),
        (lambda: M.lossy(MIX, 1.0), ValueError, "0 <= rate < 1"),
        (lambda: M.absent(MIX, [1], 5, 2), ValueError, "start=5, stop=2"),
        (lambda: M.dense(np.full((3, 3), 0.5)), ValueError, "doubly stochastic"),
        (lambda: C.exact(MIX).init(np.arange(N)), ValueError, "floating-point"),
        (lambda: C.server().init(np.arange(N)), ValueError, "floating-point"),
        (
            lambda: C.server().send(
                KEYS[0], v, C.server().init(v), mask=dbo.Participation(v[:3, 0] > 0, 3)
            ),
            ValueError,
            r"`mask` needs 8 entries, one per node; got \(3,\)",
        ),
        (lambda: M.absent(MIX, [N], 0, 1), ValueError, "nodes from 0 to 7"),
        (lambda: choco.init(v[:3]), ValueError, r"have 3 nodes .*replicate\(value, 8"),
        (
            lambda: choco.send(KEYS[0], late, early),
            ValueError,
            r"made before its variables were placed.*place\(\(x, y\), mesh",
        ),
    ):
        with pytest.raises(kind, match=message):
            call()


def test_traffic_adds_up_exactly():
    one = dbo.Traffic(message=3, total=30, rounds=1)
    assert one | one == dbo.Traffic(6, 60, 1)
    assert one + one == one * 2 == dbo.Traffic(6, 60, 2)
    huge = dbo.Traffic(10**30, 10**31, 10**12)
    assert jax.jit(lambda t: t + t)(huge) == huge * 2


def test_a_nan_reaches_the_neighbours_alone():
    mix = M.mixer(dbo.topology.metropolis(dbo.topology.ring(9)))
    channel = C.exact(mix)
    for node in (0, 4):
        v = jnp.ones((9, 2)).at[node].set(jnp.nan)
        change, _, _ = channel.exchange(jax.random.key(0), v, channel.init(v))
        near = {(node + step) % 9 for step in (-1, 0, 1)}
        assert set(np.flatnonzero(np.isnan(change[:, 0])).tolist()) == near


def test_changed_compressors_are_used_as_they_are():
    v = jnp.arange(12.0).reshape(3, 4)
    sevens = dbo.compressors.top_k(0.5)._replace(
        decompress=lambda payload, like: jnp.full(like.shape, 7, like.dtype)
    )
    channel = dbo.channels.server(sevens)
    mean, *_ = channel.send(jax.random.key(0), v, channel.init(v))
    np.testing.assert_allclose(mean, 7)


@pytest.mark.parametrize("name", ["random_k", "random_block"])
def test_messages_that_overflow_when_decoded_are_left_out(name):
    v = jnp.ones((3, 100), jnp.float32).at[0].set(1e38)
    channel = dbo.channels.server(getattr(dbo.compressors, name)(0.1))
    everyone = dbo.Participation(None, 3)
    mean, *_ = channel.send(jax.random.key(0), v, channel.init(v), mask=everyone)
    assert jnp.isfinite(mean).all()
    assert mean.max() <= 10


@pytest.mark.parametrize("dtype", ["int32", "uint8", "bool"])
def test_a_server_averages_no_integers(dtype):
    channel = dbo.channels.server()
    state, counters = channel.init(jnp.ones((10, 3))), jnp.ones((10, 3), dtype)
    with pytest.raises(ValueError, match=f"floating-point arrays; got {dtype}"):
        channel.send(jax.random.key(0), counters, state)


def test_a_changing_graph_counts_the_bytes_of_its_cycle(key):
    ring, complete = T.metropolis(T.ring(N)), np.full((N, N), 1 / N)
    channel, v = C.exact(M.mixer(ring, ring, ring, complete)), jnp.ones((N, D))

    def step(key, state, _):
        *state, traffic = channel.send(key, *state)
        return state, {"traffic": traffic}

    _, history = dbo.run(step, key, [v, channel.init(v)], None, 8)
    assert history["total_bytes"][-1] == 2 * (3 * 2 * N + N * (N - 1)) * v[0].nbytes
