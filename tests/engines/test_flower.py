"""Three SuperNodes give the results of the simulation."""

import contextlib
import os
import runpy
import types

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax.distributed import rounds
from tests.engines.namespace import HERE, isolated, lines

pytestmark = [pytest.mark.release, pytest.mark.engine]
EXAMPLE = HERE.parents[1] / "examples/flower"
TARGETS = np.random.default_rng(0).normal(size=(5, 3, 64)).astype("f")


@pytest.fixture(autouse=True)
def _in_float32_as_the_apps():
    with jax.enable_x64(False), jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture(scope="module")
def batch():
    """MNIST if `DBOJAX_DATA` is set, else noise: tests download nothing."""
    rng = np.random.default_rng(0)
    images, labels = rng.integers(256, size=(1500, 784)), rng.integers(10, size=1500)
    if dbo.data.downloads.local("mnist", "train-images-idx3-ubyte.gz"):
        train, _ = dbo.data.load("mnist")
        images, labels = train.inputs[:1500], train.labels[:1500]
    images = np.float32(images.reshape(3, 500, 784) / 255)
    return {"images": images, "labels": np.int32(labels.reshape(3, 500))}


@pytest.fixture(scope="module")
def home(tmp_path_factory, batch):
    home = tmp_path_factory.mktemp("flower")
    for client in range(3):
        directory = home / f"client{client}"
        directory.mkdir()
        np.savez(directory / "train.npz", **{k: v[client] for k, v in batch.items()})
        np.save(directory / "targets.npy", TARGETS[:, client])
    with contextlib.chdir(home):
        runpy.run_path(str(EXAMPLE / "sites/split.py"))
    isolated("flwr", home, "on_flower.py")
    return home


def test_rabo_equals_the_simulation_and_sends_only_submodels(home, batch):
    example = runpy.run_path(str(EXAMPLE / "simulation.py"))
    method, start = example["method"], (example["x"], example["y"])
    state = method.init(*dbo.replicate(start, 1))
    _, metrics = jax.eval_shape(method.step, jax.random.key(0), state, batch)
    state, _ = dbo.run(method, jax.random.key(0), state, batch, 2)

    protocol = dbo.federated.protocol(method, *start)
    x = rounds.Server(protocol, home / "rabo").model.x
    pairs = [(x, jax.tree.map(lambda a: a[0], state.x))]
    for client in range(3):
        # The older directory is that of RABO.
        place = min(home.glob(f"client{client}/dbojax-client-*"), key=os.path.getmtime)
        own = jax.tree.map(lambda a, i=client: a[i], (state.y, state.z))
        pairs.append((rounds.client_state(protocol, place), own))
    ours, theirs = zip(*pairs, strict=True)
    print("RABO differs by", optax.tree.norm(optax.tree.sub(ours, theirs), ord="inf"))
    chex.assert_trees_all_close(ours, theirs, rtol=0, atol=1e-6)
    assert optax.tree.norm(optax.tree.sub(x, start[0])) > 0.01

    seen = sorted(
        (line["client"], *line["sizes"]) for line in lines(home / "rabo.jsonl")
    )
    sizes = [4 * 785 * units for units in (64, 32, 16)]
    assert seen == [(c, size, size) for c, size in enumerate(sizes) for _ in range(2)]
    assert metrics.traffic == (sizes[0], 2 * sum(sizes), 2, sizes[0])


def test_three_sites_take_the_first_rounds_of_the_simulation(home):
    model = types.SimpleNamespace(**runpy.run_path(str(EXAMPLE / "sites/model.py")))
    data = model.read(*(home / f"client{client}" for client in range(3)))
    given = model.problem, model.x0, model.y0, data
    result = dbo.minimize(*given, bounds=model.bounds, max_rounds=3, check_rounds=0)
    _, found = dbo.restore(home / "sites/model", (model.x0, model.y0))
    chex.assert_trees_all_close(found, (result.x, result.y), rtol=0, atol=1e-6)
    assert optax.tree.norm(result.y) > 0.1
    row = np.genfromtxt(home / "sites/run/history.csv", delimiter=",", names=True)
    assert row["total_bytes"] == result.traffic.total


def test_cd_adam_equals_the_simulation_with_the_same_absences(home):
    reports = lines(home / "cd_adam.jsonl")
    assert [report["round"] for report in reports] == [0, 1, 2, 3, 4, 4]
    counted = [[0, 1, 2], [0, 2], [0], [1], [0, 1, 2], [0, 1, 2]]
    assert [report["counted"] for report in reports] == counted
    assert "not finite" in reports[2]["absent"]["2"]
    assert "other shapes" in reports[3]["absent"]["0"]
    assert "100000000 bytes" in reports[3]["absent"]["2"]
    assert reports[4] == reports[5]

    tx = dbo.optim.cd_adam(0.05, dbo.compressors.sign(), nodes=3)
    params, worst = jnp.zeros(64), 0.0
    state = tx.init(params)
    for report, targets in zip(reports, TARGETS, strict=False):
        mask = dbo.Participation(np.isin(range(3), report["counted"]), 3)
        updates, state = tx.update(
            2 * (params[None] - targets), state, params, mask=mask
        )
        params = optax.apply_updates(params, updates)
        worst = max(worst, np.abs(np.array(report["model"]) - params).max())
        assert set(report["up"].values()) == {optax.tree.get(state, "traffic").message}
    print("CD-Adam differs by", worst)
    assert worst < 1e-6


def test_late_and_misconfigured_nodes_are_left_out(tmp_path):
    isolated("flwr", tmp_path, "on_grid.py")
