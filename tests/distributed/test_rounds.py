"""Servers and clients that exchange only packets give the results of the simulation."""

import shutil

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._helpers._trees import nbytes
from dbojax.distributed import rounds
from tests.helpers.clients import one_round

C, CH, F, OPT = dbo.compressors, dbo.channels, dbo.federated, dbo.optim
KEY = jax.random.key(3)
PRESENT = [(0, 1, 2), (0, 2), (0, 1, 2), (1,), (0, 1, 2), (0, 1, 2)]
X = {"kernel": np.random.default_rng(0).normal(size=(3, 8)), "bias": np.zeros(8)}
Y = np.linspace(-1, 1, 8)


def load(client, t, directory=None):
    return np.random.default_rng([client, t]).normal(client, size=(5, 3))


def stacked(t):
    return np.stack([load(client, t) for client in range(3)])


def upper(x, y, batch):
    hidden = jnp.tanh(batch @ x["kernel"] + x["bias"][None])
    return jnp.mean((hidden @ y - batch[:, 0]) ** 2)


def loss(params, batch):
    return upper(*params, batch)


PROBLEM = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum(y**2))
LABELS = {"kernel": "_ hidden", "bias": "hidden"}, "hidden"
STEPS = {"upper_step": 0.1, "lower_step": 0.1}
THREE = {"nodes": 3, "axis_name": None}


def mask_of(present):
    return dbo.Participation(jnp.isin(jnp.arange(3), jnp.array(present)), len(present))


def fleet(uplink=None, **options):
    layout = F.layout(X, Y, LABELS)
    return F.channel(F.fleet(layout, [1.0, 0.5, 0.5], **options), uplink)


SUBMODELS = {
    "rabo": lambda: F.rabo(
        PROBLEM,
        capacities=[1.0, 0.5, 0.25],
        labels=LABELS,
        rescale=False,
        compressor=C.random_k(0.5),
        sample=dbo.data.samplers.local(2),
        local_steps=2,
        **STEPS,
    ),
    "rafbo, two participants": lambda: F.rafbo(
        PROBLEM,
        channel=fleet(C.qsgd(7), rule=F.random_units(), participants=2),
        server_steps=(optax.adam(0.1), 1.0, 1.0),
        by_coverage=False,
        clip=0.1,
        **STEPS,
    ),
    "masks are sent, full width": lambda: F.rabo(
        PROBLEM, channel=fleet(rule=F.magnitude()), extracted=False, **STEPS
    ),
}


@pytest.mark.parametrize("name", SUBMODELS)
def test_submodels_equal_the_simulation(name, tmp_path):
    method = SUBMODELS[name]()
    protocol = F.protocol(method, X, Y)
    server = rounds.Server(protocol, tmp_path / "server", KEY)
    state, step = method.init(*dbo.replicate((X, Y), 1)), jax.jit(method.step)
    for t, present in enumerate(PRESENT):
        report = one_round(server, load, home=tmp_path, late={0, 1, 2} - {*present})
        key = jax.random.fold_in(jax.random.split(KEY)[0], t)
        state, metrics = step(key, state, stacked(t), mask=mask_of(present))
        assert set(report.counted) == set(present) & set(report.down)
        if len(present) == 3:
            up, down = report.up.values(), report.down.values()
            assert metrics.traffic == (max(up), sum(up) + sum(down), 2, max(down))
    for variable, value in server.model._asdict().items():
        if value is not None:
            expected = jax.tree.map(lambda a: a[0], getattr(state, variable))
            chex.assert_trees_all_close(value, expected, atol=1e-12)
    places = sorted(tmp_path.glob("dbojax-client-*"))
    assert len(places) == (3 if server.model.y is None else 0)
    for client, place in enumerate(places):
        expected = state.y[client], state.z[client]
        own = rounds.client_state(protocol, place)
        chex.assert_trees_all_close(own, expected, atol=1e-12)


def local(channel, **options):
    inner, outer = optax.adam(0.05), optax.sgd(0.7, momentum=0.5)
    return OPT.local_updates(inner, outer, channel, 3, seed=4, **THREE, **options)


OPTIMIZERS = {
    "cd_adam": lambda: OPT.cd_adam(0.05, C.sign(), momentum=0.5, **THREE),
    "cd_adam_plus": lambda: OPT.cd_adam_plus(optax.adamw(0.05), seed=3, **THREE),
    "diana": lambda: [
        dbo.communicate(CH.diana(C.random_k(0.5), C.random_k(0.5)), seed=2, **THREE),
        optax.sgd(0.01, momentum=0.5),
    ],
    "local, ef14": lambda: local(CH.ef14(C.scaled(C.random_k(0.5)), C.top_k(0.5))),
    "local, keep_unsent": lambda: local(CH.ef14(C.top_k(0.2)), keep_unsent=0.9),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizers_equal_the_simulation(name, tmp_path):
    tx, every = OPTIMIZERS[name](), 3 if name.startswith("local") else 1
    protocol = OPT.protocol(tx, loss, (X, Y))
    tx = optax.chain(*tx) if isinstance(tx, list) else tx
    params = dbo.replicate((X, Y), 3) if every > 1 else (X, Y)
    gradients = jax.vmap(jax.grad(loss), (0 if every > 1 else None, 0))

    @jax.jit
    def step(params, state, batch, mask):
        batch = jnp.where(mask.mask[:, None, None], batch, jnp.nan)  # takes no steps
        updates, state = tx.update(gradients(params, batch), state, params, mask=mask)
        return optax.apply_updates(params, updates), state

    state, last = tx.init(params), np.zeros(3, int)
    whole = nbytes(protocol.shapes(0, False)[0])
    traffic = optax.tree.get(state, "traffic")
    # The simulation forgets what an absent worker has kept in its parameters.
    for t, present in enumerate([(0, 1, 2)] * 4 if "keep" in name else PRESENT):
        server = rounds.Server(protocol, tmp_path / "server")  # as after a restart
        report = one_round(server, load, home=tmp_path, late={0, 1, 2} - {*present})
        server.save()
        for _ in range(every):
            params, state = step(params, state, stacked(t), mask_of(present))
        assert report.up == dict.fromkeys(present, traffic.message)
        missed = np.ones(3, int) if "keep" in name else t - last  # a dense downlink
        assert report.down == dict(enumerate(np.minimum(missed * traffic.down, whole)))
        last[list(present)] = t
    expected = state.anchor if every > 1 else params
    chex.assert_trees_all_close(server.model, expected, atol=1e-12)


@pytest.fixture(scope="module")
def mean():
    """CD-Adam on targets 0, 1 and 2, whose solution is 1."""
    tx = OPT.cd_adam(optax.exponential_decay(0.1, 80, 0.1), C.sign(), b1=0.5, nodes=3)
    return OPT.protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(4))


def target(client, t, directory):
    return np.full(4, float(client))


@pytest.mark.slow
def test_a_lost_error_feedback_state_leaves_no_bias(mean, tmp_path):
    server = rounds.Server(mean, tmp_path / "server")
    for t in range(80):
        if t == 15:
            shutil.rmtree(next(tmp_path.glob("dbojax-client-*-0")))
        report = one_round(server, target, home=tmp_path)
        assert report.counted == ((1, 2) if 15 <= t < 18 else (0, 1, 2))
        assert t != 15 or "lost its state" in report.absent[0]
    np.testing.assert_allclose(server.model, 1, atol=0.01)


def test_faulty_replies_count_as_absent_and_change_nothing(mean, tmp_path):
    server, undisturbed = (rounds.Server(mean, tmp_path / name) for name in "ab")
    faults = {
        "truncated": lambda p: p._replace(data=p.data[:-1]),
        "that of client 0": lambda p: good,
        "extended": lambda p: p._replace(data=p.data + bytes(8)),
        "or dtypes": lambda p: p._replace(header=p.header | {"layout": "other"}),
        "not finite": lambda p: p._replace(data=b"\xff" * len(p.data)),
        "not for this round": lambda p: rounds.Packet({}),
        "out of memory": lambda p: "out of memory",
    }
    for reason, fault in faults.items():
        requests = server.requests([0, 2])
        good, bad = (
            rounds.reply(mean, target, c, tmp_path, requests[c]) for c in (0, 2)
        )
        report = server.finish({0: good, 2: fault(bad)})
        assert report.counted == (0,)
        assert reason in report.absent[2]
        request = undisturbed.requests([0])[0]
        undisturbed.finish({0: rounds.reply(mean, target, 0, tmp_path, request)})
    before = server.model
    server.requests([0, 1])
    assert server.finish({}).absent == dict.fromkeys((0, 1), "no reply in time")
    np.testing.assert_array_equal([before, server.model], [undisturbed.model] * 2)
    with pytest.raises(ValueError, match="This is client 1, but the request is for"):
        rounds.reply(mean, target, 1, tmp_path, request)
    server.save()
    with pytest.raises(ValueError, match="a run with another `key`"):
        rounds.Server(mean, tmp_path / "a", jax.random.key(1))
    with pytest.raises(ValueError, match=r"3 clients, not 4\. Reserve numbers"):
        rounds.Server(mean._replace(clients=4), tmp_path / "a")


def test_a_round_that_the_server_did_not_save_is_repeated(mean, tmp_path):
    server = rounds.Server(mean, tmp_path / "server")
    one_round(server, target, home=tmp_path)
    server.save()
    one_round(server, target, home=tmp_path)
    restarted = rounds.Server(mean, tmp_path / "server")
    report = one_round(restarted, target, home=tmp_path)
    assert (report.round, report.counted) == (1, (0, 1, 2))
    np.testing.assert_array_equal(restarted.model, server.model)


SEND = dbo.communicate(CH.server(), nodes=3)


@pytest.mark.parametrize(
    ("tx", "message"),
    [
        (optax.chain(SEND, optax.sgd(0.1)), r"pass `\[communicate\(...\), tx\]`"),
        (OPT.cd_adam(0.1, C.sign()), "`nodes=n`"),
        (
            dbo.communicate(CH.server(C.int8(), chunks=True), nodes=3),
            "without `chunks`",
        ),
        (local(CH.server(), delay=1), "does not support"),
        ([local(CH.server()), optax.scale(2)], "Only `communicate`"),
    ],
)
def test_optimizers_that_cannot_be_split_are_refused(tx, message):
    with pytest.raises(ValueError, match=message):
        OPT.protocol(tx, loss, (X, Y))


@pytest.mark.parametrize(
    ("method", "options", "message"),
    [
        (F.fednest, {"channel": fleet()}, "`method` must be `rabo`"),
        (F.rabo, {"channel": fleet(), "keep": True}, "whole model"),
        (F.rabo, {"channel": fleet(CH.ef21(C.top_k(1)))}, "full-width"),
    ],
)
def test_methods_with_other_messages_are_refused(method, options, message):
    with pytest.raises(ValueError, match=message):
        F.protocol(method(PROBLEM, rescale=False, **options, **STEPS), X, Y)
