"""The systems on real clients equal their simulation, and each site gets its model."""

import functools
import json
import re
import runpy
import shutil
import subprocess
import sys
import time

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from benchmarks.common.report import ROOT
from dbojax.distributed import rounds
from tests.distributed import bench_rows
from tests.helpers import clients

A, C, F = dbo.algorithms, dbo.compressors, dbo.federated
KEY, SITES, RNG = jax.random.key(3), range(3), np.random.default_rng(0)
START = RNG.normal(size=(3, 8)) / 2, RNG.normal(size=(8, 1)) / 2
TABLES = [RNG.normal(site / 2, size=(8 + 4 * site, 4)) for site in SITES]
DATA = dbo.shards([a[::2] for a in TABLES], [a[1::2] for a in TABLES], by_size=True)


def upper(x, y, batch):
    return batch.mean(
        (jnp.tanh(batch.data[:, 1:] @ x) @ y[:, 0] - batch.data[:, 0]) ** 2
    )


PROBLEM = dbo.Problem(upper, lambda x, y, b: upper(x, y, b) + jnp.sum(y**2) / 4)


def load(site, t, directory):
    return dbo.unload(DATA)[site]


def row(name, **fields):
    return bench_rows.method(
        name, PROBLEM, START, [1, 0.5, 0.5], labels=("_ h", "h _"), **fields
    )


METHODS = {
    "rafbo_plus": lambda: row("rafbo_plus_both:rescale=io"),
    "personal": lambda: row("personal+blockwise"),
    "fg2u": lambda: row("fg2u"),
    "cd_adam_plus": lambda: row("cd_adam_plus"),
    "fg2u_plus": lambda: row("fg2u_plus_both"),
    "ef_soba_plus": lambda: row("ef_soba_plus"),
    "CD-Adam+ for x alone": lambda: A.soba(
        PROBLEM,
        upper_step=dbo.optim.cd_adam_plus(optax.adam(0.1), C.int8(), C.int8()),
        lower_step=0.2,
        channel=dbo.channels.server(),
    ),
}
ONE_LEVEL = "cd_adam_plus", "dense Adam"
WITHOUT_MASK = *ONE_LEVEL, "fg2u", "a black box", "bounds and participants"


@functools.cache
def protocol_of(name):
    return F.protocol(METHODS[name](), *START, clients=3)


def carried(packet):
    return rounds.Packet(
        json.loads(json.dumps(packet.header, allow_nan=False)), packet.data
    )


def replies_to(packets, protocol, home):
    requests = {site: carried(packet) for site, packet in packets.items()}
    replies = clients.replies_to(requests, protocol, load, home)
    return {site: carried(packet) for site, packet in replies.items()}


@pytest.mark.parametrize(
    "name",
    METHODS,
)
def test_each_site_ends_with_the_solution_of_the_simulation(name, tmp_path):
    method, protocol = METHODS[name](), protocol_of(name)
    state, step = method.init(*dbo.replicate(START, 3)), jax.jit(method.step)
    first, count = state, 30 if name in ("ef_soba_plus", "a penalty") else 6
    server, traffic, wire = rounds.Server(protocol, tmp_path / "server", KEY), {}, b""
    seen, latest = [], np.zeros(3, int)
    for t in range(count):
        late = 1 if t in (2, count - 1) and name not in WITHOUT_MASK else None
        requests = server.requests(SITES)
        replies = replies_to(requests, protocol, tmp_path)
        if t == 1:  # the clients were killed after saving, and answer again
            assert replies_to(requests, protocol, tmp_path) == replies
        report = server.finish({c: r for c, r in replies.items() if c != late})
        assert report.absent.keys() == {late} - {None}
        latest[list(report.counted)] = t
        mask = dbo.Participation(np.arange(3) != late, 2)
        key = jax.random.fold_in(jax.random.split(KEY)[0], t)
        state, _ = step(
            key, state, DATA, **{} if name in WITHOUT_MASK else {"mask": mask}
        )
        packets = [*requests.values(), *replies.values()]
        traffic[t] = sum(len(p.data) for p in packets), [p.header for p in packets]
        wire += b"".join(p.data for p in packets)
        seen += np.float32(state.y).ravel().tolist()
    metrics = jax.eval_shape(step, KEY, state, DATA)[1]
    counted = metrics["traffic"] if isinstance(metrics, dict) else metrics.traffic
    if name == "bounds and participants":  # a client gets its broadcasts later
        sent = sum(size for size, _ in traffic.values())
        assert sent == 2 * count * counted.message + latest.sum() * counted.down
    else:
        assert traffic[1][0] == traffic[4][0] == counted.total
    assert len(json.dumps(traffic[4][1])) < 3 * 400 < len(json.dumps(traffic[0][1]))
    moving = int(name in ONE_LEVEL)
    assert abs(state[moving] - first[moving]).max() > 0.03

    server.save()
    receipts = server.receipts(SITES, solution=True)
    last = *receipts.values(), *replies_to(receipts, protocol, tmp_path).values()
    x, y = method.solution(state)
    for site in SITES:
        found = rounds.solution(protocol, tmp_path, site)
        chex.assert_trees_all_close(found, (x[0], y[site % len(y)]), rtol=0, atol=1e-7)
    is_personal = not np.allclose(y, y[:1])
    at_server = rounds.solution(protocol, tmp_path / "server")
    chex.assert_trees_all_equal(
        at_server, (found[0], None if is_personal else found[1])
    )
    wire += b"".join(p.data for p in last)
    with np.errstate(all="ignore"):
        numbers = np.float32(np.ndarray(len(wire) - 7, "f8", wire, strides=1))
    assert np.isin(seen + np.float32(y).ravel().tolist(), numbers).any() != is_personal


@pytest.mark.parametrize("name", ["rafbo_plus", "personal"])
def test_a_client_that_loses_its_state_is_reported_and_returns(name, tmp_path):
    protocol = protocol_of(name)
    server = rounds.Server(protocol, tmp_path / "server", patience=1)

    def absent():
        return server.finish(
            replies_to(server.requests(SITES), protocol, tmp_path)
        ).absent

    def loss():
        replies_to(server.receipts(SITES, solution=True), protocol, tmp_path)
        ends = [rounds.solution(protocol, tmp_path, site) for site in SITES]
        return sum(upper(*ends[site], load(site, 0, "").upper) for site in SITES)

    assert not absent()
    for place, site in (tmp_path, 0), (tmp_path / "server", None):
        with pytest.raises(ValueError, match="holds no s"):
            rounds.solution(protocol, place, site)
    before = loss()
    shutil.rmtree(next(tmp_path.glob("dbojax-client-*-1")))
    assert "lost its state" in absent()[1]
    assert not any(absent() for _ in range(3))
    with pytest.warns(UserWarning, match="The run has continued"):
        rounds.solution(protocol, tmp_path, 0)
    assert loss() < before
    [own] = tmp_path.glob("dbojax-client-*-0")
    (tmp_path / "dbojax-client-1-0").mkdir()
    with pytest.raises(ValueError, match="several runs of client 0"):
        rounds.solution(protocol, tmp_path, 0)
    np.testing.assert_array_equal(rounds.solution(protocol, own, 0)[0], server.model.x)


@pytest.mark.parametrize("name", ["personal", "fg2u_plus"])
def test_a_site_with_broken_data_is_reported(name, tmp_path):
    def broken(site, *given):
        batch = load(site, *given)
        if site:
            batch[site - 1].data[0, 1] = np.nan
        return batch

    server = rounds.Server(protocol := protocol_of(name), tmp_path / "server")
    with pytest.raises(ValueError, match="numbers from 0 to 2"):
        server.requests([3])
    asked = server.requests(np.arange(3)).items()
    report = server.finish(
        {c: rounds.reply(protocol, broken, c, tmp_path, carried(r)) for c, r in asked}
    )
    assert report.counted == (0,)
    assert all("not finite" in report.absent[site] for site in (1, 2))


def test_a_client_that_changes_during_a_run_is_judged_by_its_details(tmp_path):
    def protocol(rate=0.1, size=4):
        tx = [dbo.communicate(dbo.channels.server(), nodes=1), optax.sgd(rate)]
        return dbo.optim.protocol(tx, lambda w, _: w @ w, np.ones(size))

    def absent(own):
        return server.finish(replies_to(server.requests([0]), own, tmp_path)).absent

    server, rounded = rounds.Server(protocol(), tmp_path / "s"), protocol(0.1 + 1e-8)
    assert not absent(server.protocol)
    assert not absent(rounded)
    assert (
        "numbers" not in replies_to(server.requests([0]), rounded, tmp_path)[0].header
    )
    for other, cause in (protocol(0.2), "-0.2 at the client"), (protocol(size=5), "40"):
        assert cause in absent(other)[0]
        with pytest.raises(ValueError, match=cause):
            absent(other)
        assert not absent(rounded)
    replies_to(server.receipts([0], solution=True), rounded, tmp_path)
    np.testing.assert_allclose(rounds.solution(rounded, tmp_path, 0), 0.8**4)


def test_the_refusal_of_an_estimator_names_the_rule():
    inner = dbo.hypergradients.descent(PROBLEM, optax.sgd(0.1), 2)
    hyper = dbo.hypergradients.reverse(PROBLEM, inner)
    build = functools.partial(
        A.personal, PROBLEM, channel=dbo.channels.server(), upper_step=1, hyper=hyper
    )
    with pytest.raises(ValueError, match=r"upper_rule=dbo\.strategies\.allreduce"):
        F.protocol(
            build(upper_rule=dbo.strategies.gradient_tracking), *START, clients=3
        )
    assert F.protocol(build(), *START, clients=3)


@pytest.mark.release
def test_the_example_survives_a_killed_site(tmp_path):
    def start(role):
        script = ROOT / "examples/over_files.py"
        command = [sys.executable, script, tmp_path, tmp_path / role, role]
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    running = [start(role) for role in ("server", "0", "1")]
    try:
        while not (tmp_path / "from-1").exists():  # the server waits for site 2
            assert all(each.poll() is None for each in running)
            time.sleep(0.1)
        with running.pop() as killed:
            killed.kill()
        running += map(start, "12")
        reports, *_ = [each.communicate(timeout=900)[0] for each in running]
    finally:
        for each in running:
            each.kill()
    assert [each.returncode for each in running] == [0] * 4
    assert len(re.findall(r"counted=\(0, 1, 2\)", reports)) == 20
    assert_sites_have_their_models([tmp_path / str(site) for site in SITES], 20)


def assert_sites_have_their_models(homes, steps):
    """Compare the sites of the example with its simulation, and with each other."""
    with jax.enable_x64(False):
        own = runpy.run_path(str(ROOT / "examples/over_files.py"))
        method, batches = own["method"], [own["load"](site, 0, "") for site in SITES]
        data = jax.tree.map(lambda *a: np.stack(a), *batches)
        state, _ = dbo.run(method, KEY, method.init(*jnp.zeros((2, 3, 4))), data, steps)
        for site, expected in dbo.unload(method.solution(state)).items():
            found = rounds.solution(own["protocol"], homes[site], site)
            chex.assert_trees_all_close(found, expected, atol=1e-4)
            errors = [own["upper"](*found, batch.upper) for batch in batches]
            assert errors[site] < 0.1 < np.delete(errors, site).min()
