"""Whatever befalls the server and the clients, rounds lose nothing that was counted."""

import errno
import functools
import shutil
from unittest import mock

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._checkpoint import _orbax, listing, store
from dbojax.distributed import _identity, _tagged, rounds
from tests.helpers.clients import one_round

C, F = dbo.compressors, dbo.federated
ZEROS, CLIENTS = np.zeros(8), range(3)
BAD = {"NaN": np.where(np.arange(8) == 3, np.nan, 0), "huge": 1e200, "large": 1e9}
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b) ** 2), lambda x, y, b: jnp.sum((y - x - b) ** 2)
)


def loss(w, batch):
    return jnp.sum((w - batch) ** 2)


def load(client, t, directory=None):
    return np.random.default_rng([client, t]).normal(client, size=8)


def rabo(**options):
    steps = {"upper_step": 0.05, "lower_step": 0.1, "compressor": C.random_k(0.5)}
    return F.rabo(PROBLEM, capacities=[1.0] * 3, **steps | options)


def cd_adam(**options):
    return dbo.optim.cd_adam(0.1, C.sign(), nodes=3, axis_name=None, **options)


@functools.cache
def personal():
    """Return a protocol, and the start, the step and the model of its simulation."""
    method = rabo()
    start, step = method.init(*dbo.replicate((ZEROS, ZEROS), 1)), method.step
    simulated = jax.jit(lambda key, s, batch, mask: step(key, s, batch, mask=mask)[0])
    return F.protocol(method, ZEROS, ZEROS), start, simulated, lambda s: s.x[0]


@functools.cache
def error_feedback():
    tx = cd_adam()

    @jax.jit
    def simulated(key, state, batch, mask):
        gradients = jax.vmap(jax.grad(loss), (None, 0))(state[0], batch)
        updates, inner = tx.update(gradients, state[1], state[0], mask=mask)
        new = optax.apply_updates(state[0], updates), inner
        return jax.tree.map(functools.partial(jnp.where, mask.mask.any()), new, state)

    start = jnp.asarray(ZEROS), tx.init(ZEROS)
    return dbo.optim.protocol(tx, loss, ZEROS), start, simulated, lambda s: s[0]


def damage(directory, step):
    next(directory.glob(f"dbojax-save-{step}-*/arrays.npz")).write_bytes(b"")


def replied(protocol, client, disk, request, fault):
    """Return what reaches the server."""
    if fault == "unmounted" and request.header["counted"]:
        disk = disk / "empty mount point"
    elif fault in ("unmounted", "failing disk"):
        disk = disk / "file"
    try:
        data = lambda *args: load(*args) + BAD.get(fault, 0)  # noqa: E731
        packet = rounds.reply(protocol, data, client, disk, request)
    except OSError as error:
        return str(error)
    return "no reply in time" if fault == "late" else packet


def check_history(system, seed, directory):
    protocol, start, step, model = system()
    rng = np.random.default_rng(seed)
    keep, bounded = rng.integers(2, 4), rng.random() < 0.5
    options = {"keep": keep, "patience": 99, "max_norm": 1e4 if bounded else None}
    begin = functools.partial(rounds.Server, protocol, directory / "server", **options)
    faults = ["offline", "late", "unmounted", "failing disk", "NaN", "huge"]
    faults += ["large"] * bounded
    (directory / "file").touch()
    server, states, intact = begin(), {0: start}, []
    for _ in range(7):
        t = server.round
        drawn = [rng.choice(faults) if rng.random() < 0.35 else "" for _ in CLIENTS]
        requests = server.requests(c for c in CLIENTS if drawn[c] != "offline")
        report = server.finish(
            {
                c: replied(protocol, c, directory, r, drawn[c])
                for c, r in requests.items()
            }
        )
        assert report.counted == tuple(c for c in CLIENTS if not drawn[c]), seed
        assert report.absent.keys() == requests.keys() - set(report.counted), seed
        key = jax.random.fold_in(jax.random.split(jax.random.key(0))[0], t)
        mask = dbo.Participation(np.isin(CLIENTS, report.counted), 3)
        batch = np.stack([load(client, t) for client in CLIENTS])
        states[t + 1] = step(key, states[t], batch, mask)
        found = jax.tree.leaves(server.model)[0]
        assert np.isfinite(found).all(), seed
        np.testing.assert_allclose(found, model(states[t + 1]), atol=1e-9, err_msg=seed)
        event = rng.choice(["", "", "restart", "killed before saving", "fallback"])
        if event != "killed before saving" or not intact:
            server.save()
            intact = [s for s in intact if t + 1 - keep < s <= t] + [t + 1]
        if event == "fallback":
            for _ in range(rng.integers(len(intact))):
                damage(directory / "server", intact.pop())
        if event:
            server = begin()
            assert server.round == intact[-1], seed
    for client, receipt in server.receipts(CLIENTS).items():
        assert "lost" not in replied(protocol, client, directory, receipt, "").header
    return protocol, server, states[server.round]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Restoring step", "ignore:Saving step")
@pytest.mark.parametrize("system", [personal, error_feedback])
def test_random_histories_equal_the_simulation(system, tmp_path, monkeypatch):
    # Nothing is killed while it writes, and atomic commits would take most of the time.
    monkeypatch.setattr(
        _orbax, "commit", lambda path, write: path.mkdir() or write(path)
    )
    monkeypatch.setattr("os.fsync", lambda file: None)
    for seed in range(15):
        seed += 100 * (system is personal)
        (directory := tmp_path / str(seed)).mkdir()
        protocol, server, state = check_history(system, seed, directory)
        for place in directory.glob("dbojax-client-*") if system is personal else ():
            client = int(place.name[-1])
            expected = state.y[client], state.z[client]
            own = rounds.client_state(protocol, place)
            chex.assert_trees_all_close(own, expected, atol=1e-9)
        kept = [len(list(p.iterdir())) for p in directory.glob("dbojax-client-*")]
        assert max(kept, default=0) <= server.keep + 2


def with_fault(fault):
    """Return a `load` that spoils the batch of client 1."""
    return lambda client, *given: load(client, *given) + (client == 1) * BAD[fault]


def test_a_client_waits_for_its_state_then_takes_the_last_intact_one(tmp_path):
    protocol = personal()[0]
    server = rounds.Server(protocol, tmp_path / "server", patience=2)
    one_round(server, load, home=tmp_path)
    place = next(tmp_path.glob("dbojax-client-*-1"))
    first = rounds.client_state(protocol, place)
    one_round(server, load, home=tmp_path)
    with mock.patch.object(store, "_read", side_effect=OSError(errno.EIO, "I/O error")):
        for _ in range(3):
            requests = server.requests(CLIENTS).items()
            failed = {c: replied(protocol, c, tmp_path, r, "") for c, r in requests}
            assert "I/O error" in server.finish(failed).absent[1]
    damage(place, 2)
    assert "restarts after 1 more" in one_round(server, load, home=tmp_path).absent[1]
    assert one_round(server, load, home=tmp_path).counted == (0, 2)
    assert one_round(server, load, home=tmp_path).counted == (0, 1, 2)
    kept = _tagged.loaded(place, listing.entries(place), first)
    chex.assert_trees_all_equal(kept.states[0], first)
    shutil.rmtree(place)
    counted = [1 in one_round(server, load, home=tmp_path).counted for _ in range(4)]
    assert counted == [False, False, True, True]


def test_an_answer_that_would_break_the_model_is_left_out_with_the_reason(tmp_path):
    tx = [dbo.communicate(dbo.channels.server(), nodes=3), optax.sgd(0.1)]
    protocol = dbo.optim.protocol(tx, loss, ZEROS)
    server = rounds.Server(protocol, tmp_path / "server")
    with pytest.raises(ValueError, match="holds no round, so the model is untrained"):
        _ = server.model
    np.testing.assert_array_equal(protocol.model(protocol.init_server()), ZEROS)
    report = one_round(
        server, with_fault("huge"), home=tmp_path
    )  # the model would be 1e199
    assert (report.counted, "would make the model" in report.absent[1]) == (
        (0, 2),
        True,
    )
    np.testing.assert_allclose(server.model, 0.1 * (load(0, 0) + load(2, 0)))
    server.max_norm = 100
    reason = one_round(server, with_fault("large"), home=tmp_path).absent[1]
    assert reason == "the answer's norm 5.66e+09 exceeds max_norm=100"
    method = F.rafbo(
        PROBLEM,
        capacities=[1.0] * 3,
        upper_step=0.1,
        lower_step=0.1,
        server_steps=(optax.sgd(np.nan), 1.0, 1.0),
    )
    server = rounds.Server(F.protocol(method, ZEROS, ZEROS), tmp_path / "other")
    with pytest.raises(FloatingPointError, match="Without any answer, round 0"):
        one_round(server, load, home=tmp_path)


def masked(seed):
    fleet = F.fleet(F.coordinates(ZEROS, ZEROS), [1, 0.5, 0.5], F.random_units(seed))
    steps = {"upper_step": 0.1, "lower_step": 0.1, "extracted": False}
    return F.protocol(F.rafbo(PROBLEM, channel=F.channel(fleet), **steps), ZEROS, ZEROS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "values", "cause"),
    [
        (masked, (0, 1), "masks or seeds"),
        (
            lambda v: F.protocol(rabo(lower_step=v), ZEROS, ZEROS),
            (0.1, 0.2),
            "0.1 at the server; 0.2 at the client",
        ),
        (
            lambda v: dbo.optim.protocol(cd_adam(b1=v), loss, ZEROS),
            (0.9, 0.8),
            "0.9, 0.1 at the server; 0.8, 0.2 at the client",
        ),
        (lambda v: dbo.optim.protocol(cd_adam(seed=v), loss, ZEROS), (0, 1), "seeds"),
    ],
)
def test_both_sides_refuse_another_method(build, values, cause, tmp_path):
    ours, other = values
    server, twin, theirs = (
        rounds.Server(build(ours), tmp_path),
        build(ours),
        build(other),
    )
    request = server.requests([0, 1, 2])
    with pytest.raises(ValueError, match=cause):
        rounds.reply(theirs, load, 1, tmp_path, request[1])
    replies = {c: rounds.reply(twin, load, c, tmp_path, request[c]) for c in CLIENTS}
    for client, header in {1: _identity.of(theirs), 2: {"version": "9"}}.items():
        replies[client] = replies[client]._replace(
            header=replies[client].header | header
        )
    report = server.finish(replies)
    assert report.counted == (0,)
    assert cause in report.absent[1]
    assert f"have {dbo.__version__} and 9" in report.absent[2]
