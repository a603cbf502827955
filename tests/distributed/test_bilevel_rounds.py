"""The SOBA family on clients that exchange only packets equals its simulation."""

import functools
from unittest import mock

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._helpers._trees import nbytes
from dbojax.distributed import rounds
from dbojax.nodes import _participants
from tests.helpers.clients import exchanged, in_memory

A, C, CH, F = dbo.algorithms, dbo.compressors, dbo.channels, dbo.federated
KEY, ROUNDS, CLIENTS = jax.random.key(3), 50, range(3)
X, Y = {"shift": np.linspace(0.5, 1, 8), "decay": np.array(-1.0)}, np.zeros(8)
STEPS = {"upper_step": 0.05, "lower_step": 0.1}


def upper(x, y, batch):
    return jnp.sum((y - batch) ** 2) / 2


def lower(x, y, batch):
    fit = jnp.sum((y - x["shift"]) ** 2) + 0.1 * jnp.tanh(y @ batch)
    return (fit + jnp.exp(x["decay"]) * y @ y) / 2


def field(x, y, batch):
    return jax.grad(lower, 1)(x, y, batch) + jnp.roll(y, 1) - jnp.roll(y, -1)


PROBLEM, GAME = dbo.Problem(upper, lower), dbo.Problem(upper, dbo.equilibrium(field))


def load(client, t, directory=None):
    return np.random.default_rng([client, t]).normal(client / 2, 0.02, size=8)


def distance(a, b):
    return float(optax.tree.norm(optax.tree.sub(a, b), ord="inf"))


def noisy():
    """Return an oracle that uses its key and its state."""
    plain = dbo.oracles.soba(PROBLEM)

    def directions(key, x, y, z, count, batch):
        batch += jax.random.normal(key, batch.shape) / count
        return plain.directions(key, x, y, z, (), batch)[0], count + 1

    return plain._replace(
        init=lambda x, y: (0 * y, jnp.ones(())), directions=directions
    )


# With "replicas" in the name, the downlink is compressed.
METHODS = {
    "c_soba": lambda: A.c_soba(PROBLEM, compressor=C.random_k(0.5), clip=0.3, **STEPS),
    "ef_soba": lambda: A.ef_soba(
        PROBLEM, compressor=C.random_k(0.5), oracle=noisy(), clip=0.3, **STEPS
    ),
    "ef_soba_plus with a field, replicas": lambda: A.ef_soba_plus(
        GAME, ROUNDS, participants=2, reach=2
    ),
    "ef_soba_plus with a penalty, replicas": lambda: A.ef_soba_plus(
        PROBLEM, ROUNDS, participants=2, lower_step=0.05
    ),
    "ef_soba_plus with local steps, replicas": lambda: A.ef_soba_plus(
        PROBLEM, ROUNDS, participants=2, local_steps=3
    ),
}


@pytest.fixture(autouse=True)
def _states_in_memory():
    """Other tests have the disk, which would take most of the time."""
    with in_memory():
        yield


@pytest.mark.parametrize("name", METHODS)
def test_fifty_rounds_equal_the_simulation(name, tmp_path):
    method = METHODS[name]()
    protocol = F.protocol(method, X, Y, clients=3)
    server, rng = rounds.Server(protocol, tmp_path, KEY), np.random.default_rng(0)
    draw = dbo.nodes.participation

    @jax.jit
    def step(key, state, batch, replied):
        """Take a step without the drawn workers that have not replied."""
        drawn = []

        def counted(*args):
            drawn.append(draw(*args).mask & replied)
            return dbo.Participation(drawn[0], 1)

        with mock.patch.object(_participants, "participation", counted):
            mask = {} if some else {"mask": dbo.Participation(replied, 1)}
            return method.step(key, state, batch, **mask)[0], (*drawn, replied)[0]

    state = method.init(*dbo.replicate((X, Y), 3))
    traffic = jax.eval_shape(method.step, KEY, state, np.zeros((3, 8)))[1].traffic
    some, last = None if name in ("c_soba", "ef_soba") else 2, np.zeros(3, int)
    whole = nbytes(protocol.shapes(0, False)[0])
    errors, moves = [], []
    for t in range(ROUNDS):
        late = rng.integers(3) if t % 4 == 2 else None
        report, packets = exchanged(server, load, late=[late])
        key = jax.random.fold_in(jax.random.split(KEY)[0], t)
        batch = np.stack([load(client, t) for client in CLIENTS])
        state, counted = step(key, state, batch, np.arange(3) != late)
        assert report.counted == tuple(np.flatnonzero(counted))
        assert report.absent.keys() == {late} & packets.keys()
        down, up = ([len(p[side].data) for p in packets.values()] for side in (0, 1))
        assert up == [traffic.message] * (some or 3)
        if "replicas" in name:
            missed = {c: (t - last[c]) * traffic.down for c in packets}
            assert down == [min(size, whole) for size in missed.values()]
        else:
            assert traffic == (max(up), sum(up) + sum(down), 2, max(down))
        last[list(report.counted)] = t
        expected = jax.tree.map(lambda a: a[0], (*method.solution(state), state.z))
        errors.append(distance(tuple(server.model), expected))
        moves.append(distance(server.model.x, X))
        if t == 20:
            server.save()
            server = rounds.Server(protocol, tmp_path)
    error = np.max(errors)
    print(f"{name} differs by {error:.1g}")
    assert error < 1e-11
    assert max(moves) > 0.1
    if "local steps" in name:  # restarted clients have control variates of zero
        before = server._ledger.state
        old, new = (s.replica.params for s in (before, protocol.reset(before)))
        assert (
            optax.tree.norm(old.rule.control) > 0 == optax.tree.norm(new.rule.control)
        )
        assert distance(old.variables, new.variables) == 0


def test_an_answer_counts_in_all_channels_or_in_none():
    method = A.soba(PROBLEM, channel=CH.server(), **STEPS)
    p = F.protocol(method, X, Y, clients=2)
    state, own = p.init_server(), p.init_client()
    good, _ = p.answer(KEY, 0, 0, own, p.send(KEY, state, {0: False})[0], load(0, 0))
    both, counted = p.aggregate(
        KEY, state, {0: good, 1: good | {"y": Y + np.nan, "z": Y}}
    )
    assert counted.tolist() == [True, False]
    chex.assert_trees_all_equal(both, p.aggregate(KEY, state, {0: good})[0])
    assert not jax.tree.leaves(own)  # so nothing is written to the clients' disks


def wrapped(function):
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


@pytest.mark.parametrize("change", [wrapped, functools.partial])
def test_wrapped_functions_are_refused(change):
    soba, plain = functools.partial(A.soba, PROBLEM, **STEPS), CH.server()
    bilevel = functools.partial(F.protocol, x=Y, y=Y, clients=3)
    optimizer = functools.partial(dbo.optim.protocol, loss=jnp.vdot, params=Y)
    for protocol, method in (
        (bilevel, soba(channel=plain)),
        (bilevel, F.rabo(PROBLEM, capacities=[1.0] * 3, **STEPS)),
        (optimizer, dbo.optim.cd_adam(0.1, C.sign(), nodes=3)),
    ):
        init, step = method
        for changed in ((change(init), step), (init, jax.jit(change(step)))):
            with pytest.raises(ValueError, match="was wrapped or replaced"):
                protocol(type(method)(*changed))
        assert protocol(type(method)(init, jax.jit(step))).clients == 3
    named = soba(channel=plain).with_solution(lambda state: state[:2])
    assert bilevel(named).clients == 3
    channel = plain._replace(exchange=change(plain.exchange))
    for given in (channel, CH.smoothed(channel, 0.5)):
        with pytest.raises(ValueError, match=r"was wrapped|needs one of the channels"):
            bilevel(soba(channel=given))


def test_other_methods_and_wrong_numbers_of_clients_are_refused():
    method = A.soba(PROBLEM, channel=CH.server(), participants=2, **STEPS)
    ring = CH.exact(dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(3))))
    for given, clients, message in (
        (method, None, "Pass `clients=n`"),
        (method, 1, "`participants` must be at most 1"),
        (F.rabo(PROBLEM, capacities=[1.0] * 3, **STEPS), 2, "`method` has 3"),
        (A.d_soba(PROBLEM, channel=ring, **STEPS), 3, "SOBA family with a server"),
    ):
        with pytest.raises(ValueError, match=message):
            F.protocol(given, Y, Y, clients=clients)
