"""`run(checkpoint=)`: resuming, damage, and runs that do not belong to a directory."""

import errno
import os
import shutil
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._checkpoint import lock
from tests.helpers.runs import noisy, quiet, same, same_history, sampler, start

DATA = jnp.cos(jnp.arange(168.0)).reshape(8, 7, 3)
METHOD = noisy()


@pytest.mark.core
def test_a_run_goes_on_from_its_folder_with_the_same_bits(key, tmp_path):
    looks = {"every": 5, "evaluate": lambda state: {"pair": state.x[0, :2]}}
    folder, data = tmp_path / "run", sampler(DATA)
    whole, rows = dbo.run(METHOD, key, start(), data, 30, **looks)
    dbo.run(METHOD, key, start(), data, 15, checkpoint=folder, **looks)
    written = (folder / "history.csv").read_bytes()
    with open(folder / "history.csv", "a") as file:
        file.write("16,half a row that a killed run has left")
    end, found = dbo.run(METHOD, key, start(), data, 30, checkpoint=folder, **looks)
    same(end, whole)
    same_history(found, rows)
    assert (folder / "history.csv").read_bytes().startswith(written)
    # A finished run takes no step, and a stopped one asks its callbacks again.
    end, found = dbo.run(METHOD, key, start(), data, 30, checkpoint=folder, **looks)
    same(end, whole)
    same_history(found, rows)
    assert found.compile_seconds == 0
    rate = [1.0]

    def fall(state, history):
        rate[0] = 0.5 if len(history) >= 5 else 1.0

    looks, folder = {"every": 5, "callbacks": fall}, tmp_path / "rate"
    for steps in (10, 15):
        rate[0] = 1.0  # as in a new process
        end, _ = dbo.run(
            lambda key, state, batch: (state + rate[0], {}),
            key,
            0.0,
            None,
            steps,
            checkpoint=folder,
            **looks,
        )
    assert end == 5 + 10 * 0.5


# orbax leaves a coroutine behind when it fails to read.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning")
def test_a_damaged_checkpoint_is_told_and_the_older_one_used(key, tmp_path):
    def go(steps, folder=tmp_path / "damaged", **more):
        given = {"every": 5, "checkpoint": folder, **more}
        return dbo.run(quiet, key, first, 1.0, steps, **given)

    first = jnp.cos(jnp.arange(3000.0))
    go(15, tmp_path / "good")
    whole, rows = dbo.run(quiet, key, first, 1.0, 20)

    def flip(path, place=None, bit=16):
        content = bytearray(path.read_bytes())
        content[len(content) // 2 if place is None else place] ^= bit
        path.write_bytes(content)

    for damage in (
        lambda step: flip(step / "arrays.npz"),
        lambda step: (step / "arrays.npz").unlink(),
        lambda step: (step / "manifest.json").write_text("{}"),
        lambda step: flip(step.parent / "history.csv", -3, 1),  # the last digit
    ):
        shutil.rmtree(tmp_path / "damaged", ignore_errors=True)
        shutil.copytree(tmp_path / "good", tmp_path / "damaged")
        damage(tmp_path / "damaged" / "dbojax-run-15-0-of-1")
        with pytest.warns(UserWarning, match="checkpoint at step 15 is damaged"):
            end, found = go(20)
        same(end, whole)
        same_history(found, rows)
        same(go(20)[0], whole)  # and the new checkpoints are good
    # Scores of a finished run that were not asked for before.
    assert go(20, evaluate=lambda state: {"new": state[0]})[1]["new"][-1] == whole[0]
    (tmp_path / "damaged" / "history.csv").write_text("step\n1\n")
    with pytest.raises(ValueError, match=r"No checkpoint .*csv has .*`resume=False`"):
        go(20)


def test_a_stopped_run_stays_stopped_unless_its_callbacks_have_changed(key, tmp_path):
    def go(patience):
        callbacks = [dbo.early_stopping("loss", patience)]
        _, history = dbo.run(
            quiet,
            key,
            0.0,
            1.0,
            200,
            every=10,
            callbacks=callbacks,
            checkpoint=tmp_path,
        )
        return len(history)

    assert [go(20), go(20), go(40)] == [80, 80, 100]


def test_what_differs_from_the_folder_is_refused(key, tmp_path):
    def method(rate):
        return lambda key, state, batch: (state - rate * (state - batch), {})

    def go(steps, rate=0.5, batch=1.0, key=key, state=0.0, **more):
        given = {"every": 5, "checkpoint": tmp_path, **more}
        return dbo.run(method(rate), key, state, batch, steps, **given)

    last = dict(rate=0.4, batch=2.0, state=1.0)
    assert len(go(25, **last)[1]) == 25
    for steps, change, message in (
        (25, dict(rate=0.3), "a run with another method"),
        (30, dict(rate=0.3), r"another method\. .*dbo\.restore.*`resume=False`"),
        (30, dict(batch=1.0), r"a run with other data\."),
        (30, dict(state=0.0), r"a run with another start\."),
        (20, {}, "at step 25, beyond num_steps=20"),
        (30, dict(key=jax.random.key(0)), "another `key`"),
        (
            30,
            dict(state=jnp.zeros(2)),
            r"`state` as float64 \(\), but this run has float64 \(2",
        ),
        (
            30,
            dict(evaluate=lambda state: {"new": 1.0}),
            "the same scores after each chunk",
        ),
    ):
        with pytest.raises(ValueError, match=message):
            go(steps, **last | change)
    mesh = jax.make_mesh((1,), ("nodes",), (jax.sharding.AxisType.Auto,))
    placed = jax.device_put(jnp.zeros(2), jax.NamedSharding(mesh, jax.P()))
    with pytest.raises(ValueError, match="written without a mesh"):
        go(30, **last | {"state": placed})
    with pytest.raises(ValueError, match="Another run is writing to"):
        go(30, **last, evaluate=lambda state: go(30, **last))
    assert len(go(5, resume=False)[1]) == 5
    assert len((tmp_path / "history.csv").read_text().splitlines()) == 6


def descent(directory, steps, rate=0.1, target=5.0, first=1.0, scale=1.0):
    """Return x after steps towards the mean of data that have a missing cell."""

    def step(key, x, batch):
        return x - rate * scale * (x - jnp.nanmean(batch)), {}

    given = jnp.full(2, first), jnp.array([target - 1, jnp.nan, target + 1]), steps
    return dbo.run(step, jax.random.key(0), *given, every=2, checkpoint=directory)[0]


@pytest.mark.parametrize("library", [None, jax, dbo])
def test_after_an_upgrade_only_the_same_run_resumes(library, tmp_path, monkeypatch):
    stored = descent(tmp_path / "old", 4)
    if library:
        monkeypatch.setattr(library, "__version__", "99.0.0")
    changes = {"other data": {"target": -3.0}, "another start": {"first": 2.0}}
    if library is not dbo:  # which may have corrected a default
        changes["another method"] = {"rate": 0.2}
    for message, change in changes.items():
        with pytest.raises(ValueError, match=f"holds a run with {message}"):
            descent(tmp_path / "old", 8, **change)
    step, state = dbo.restore(tmp_path / "old", jnp.zeros(2))
    assert (step, state.tolist()) == (4, stored.tolist())
    on_purpose = descent(tmp_path / "new", 4, target=-5.0, first=float(state[0]))
    np.testing.assert_allclose(on_purpose, -5 + (10 - 4 * 0.9**4) * 0.9**4)
    rounding = 1 + 1e-9 * bool(library)
    end = descent(tmp_path / "old", 8, target=5 * rounding, scale=rounding)
    np.testing.assert_allclose(end, 5 - 4 * 0.9**8)


@pytest.mark.parametrize("name", ["soba", "cd_adam_plus"])
def test_a_killed_run_resumes_on_other_devices_but_not_on_other_data(
    name, key, tmp_path
):
    problem = dbo.Problem(
        lambda x, y, rows: jnp.sum((y - rows.mean(0)) ** 2),
        lambda x, y, rows: jnp.sum((y - x - rows.mean(0)) ** 2),
    )

    def kill(state, history):
        if len(history) == 6:
            raise InterruptedError

    def go(devices, shift=0.0, **options):
        mesh = dbo.mesh(4, devices=jax.devices()[:devices])
        if name == "soba":
            sizes = {"upper_step": 0.05, "lower_step": 0.2}
            method = dbo.algorithms.soba(
                problem, channel=dbo.channels.server(), **sizes
            )
        else:
            tx = dbo.optim.cd_adam_plus(optax.sgd(0.1), nodes=4)
            method = dbo.algorithms.single_level(problem, tx)
        state = dbo.start(method, jnp.ones(3), jnp.zeros(3), mesh, n=4)
        data = dbo.place(DATA[:4] + shift, mesh)
        batches = dbo.data.samplers.minibatches(data, 3)
        return dbo.run(method, key, state, batches, 8, every=2, **options)

    with pytest.raises(InterruptedError):
        go(4, checkpoint=tmp_path, callbacks=kill)
    table = np.genfromtxt(tmp_path / "history.csv", delimiter=",", names=True)
    with pytest.raises(ValueError, match=r"a run with other data\."):
        go(2, 0.1, checkpoint=tmp_path)
    state, history = go(2, checkpoint=tmp_path)
    assert history["seconds"][:4].tolist() == table["seconds"].tolist()
    np.testing.assert_allclose(state.y, go(2)[0].y, atol=1e-6)


def halving(key, state, batch):
    return state / 2, {"size": jnp.abs(state).max()}


def test_a_lock_is_silent_and_refuses_a_second_run(key, tmp_path):
    def run(steps, **options):
        given = halving, key, jnp.ones(2), None, steps
        return dbo.run(*given, every=5, checkpoint=tmp_path, **options)[1]

    def second(state):
        assert 0 < len((tmp_path / lock.NAME).read_text()) < 300
        with pytest.raises(ValueError, match="Another run is writing"):
            run(5)
        return {"refused": 1}

    assert run(5, evaluate=second)["refused"][-1] == 1
    assert len(run(10, evaluate=second)) == 10


def test_a_disk_without_locks_gives_a_warning(key, tmp_path, monkeypatch):
    def unsupported(descriptor, blocking):
        raise OSError(errno.ENOSYS, "no locks")

    monkeypatch.setattr(lock.filelock, "lock_descriptor", unsupported)
    with pytest.warns(UserWarning, match="cannot be locked"):
        dbo.run(halving, key, jnp.ones(2), None, 5, checkpoint=tmp_path)


def test_a_folder_is_written_under_windows_and_on_network_disks(
    key, tmp_path, monkeypatch
):
    flush = os.fsync

    def windows(descriptor):
        os.write(descriptor, b"")  # fails if the file was opened for reading
        flush(descriptor)

    monkeypatch.setattr(os, "fsync", windows)
    given = {"every": 5, "checkpoint": tmp_path}
    dbo.run(halving, key, jnp.ones(2), None, 10, **given)
    assert not (tmp_path / lock.NAME).read_text()
    (tmp_path / lock.NAME).write_text("another-host 1f")  # where a run was killed
    assert len(dbo.run(halving, key, jnp.ones(2), None, 20, **given)[1]) == 20


SCRIPT = """
import sys, jax, dbojax as dbo
jax.config.update("jax_num_cpu_devices", 4)
task = dbo.tasks.quadratic(n=4)
mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(4)))
channel = dbo.channels.choco(mix, dbo.compressors.top_k(0.5), 0.3)
sizes = {"upper_step": 0.01, "lower_step": 0.01}
method = dbo.algorithms.c2dfb(task.problem, channel=channel, **sizes)
state = dbo.start(method, task.x0, task.y0, dbo.mesh(4), n=4)
batch = dbo.place(task.batch, dbo.mesh(4))
_, history = dbo.run(method, jax.random.key(0), state, batch, 1, checkpoint=sys.argv[1])
print(history.compile_seconds)
"""


def test_a_method_has_the_same_digest_in_another_python_process(tmp_path):
    """A finished run of another method would be refused."""
    command = [sys.executable, "-W", "error", "-c", SCRIPT, tmp_path]
    compiled = [
        float(
            subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": seed})
        )
        for seed in "12"
    ]
    assert compiled[0] > compiled[1] == 0


def test_a_history_of_an_earlier_version_takes_a_migrated_state(key, monkeypatch):
    def step(key, state, _):
        return jax.tree.map(lambda a: a / 2, state), {}

    state, history = dbo.run(step, key, {"old": 8.0}, None, 2)
    grown = state | {"new": 1.0}
    with pytest.raises(ValueError, match="not the state after"):
        dbo.run(step, key, grown, None, 3, resume=history)
    monkeypatch.setattr(dbo, "__version__", "99.0.0")
    assert dbo.run(step, key, grown, None, 3, resume=history)[0]["old"] == 1
