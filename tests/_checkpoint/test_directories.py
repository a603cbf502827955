"""What `save` may do to a directory, and what `restore` makes of a damaged one."""

import errno
import json
import logging
import os
import shutil
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest

import dbojax as dbo
from dbojax._checkpoint import paths

ZEROS = np.zeros(100)


def save(directory, *steps):
    for step in steps:
        dbo.save(directory, step, ZEROS + step)


def restored(directory):
    step, array = dbo.restore(directory, ZEROS)
    np.testing.assert_array_equal(array, step)
    return step


def count(key, state, batch):
    return state + 1, {}


def run(directory, steps, **options):
    key = jax.random.key(0)
    return dbo.run(count, key, ZEROS, None, steps, checkpoint=directory, **options)


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def crowded(tmp_path):
    """The contents of a directory with files whose names resemble ours."""
    for name in ("run-config.json", "run-1.json", "lock", "0.tmp", "dbojax-notes.txt"):
        (tmp_path / name).write_text(json.dumps({"mine": name}))
    for name in ("train-data.npz", "shard-0.npz", "1-0.npz", "2026-01.npz"):
        np.savez(tmp_path / name, x=np.ones(3))
    (tmp_path / "dbojax-save-1-0-of-1.backup").mkdir()
    (tmp_path / "dbojax-save-1-0-of-1.backup/manifest.json").write_text("{}")
    with ocp.CheckpointManager(tmp_path / "state") as manager:
        manager.save(1, args=ocp.args.Composite(meta=ocp.args.JsonSave({"mine": 1})))
    return contents(tmp_path)


def test_files_of_the_user_are_untouched(crowded, tmp_path):
    assert restored(tmp_path) == 0
    run(tmp_path, 3, every=1)
    run(tmp_path, 4, every=1, resume=False)
    assert restored(tmp_path) == 4
    save(tmp_path, 1, 2, 3)
    assert restored(tmp_path) == 3
    assert len(run(tmp_path, 5)[1]) == 5  # the two writers keep apart
    assert crowded.items() <= contents(tmp_path).items()


def test_a_history_of_the_user_is_not_overwritten(tmp_path):
    (tmp_path / "history.csv").write_text("epoch,loss")
    with pytest.raises(ValueError, match=r"history\.csv was not written by a run"):
        run(tmp_path, 2, resume=False)
    assert contents(tmp_path) == {tmp_path / "history.csv": b"epoch,loss"}


@pytest.mark.skipif(not hasattr(os, "fork"), reason="forks the writers")
def test_a_killed_writer_always_leaves_a_complete_save(crowded, tmp_path):
    script = Path(__file__).with_name("killed_writer.py")
    torn = subprocess.check_output([sys.executable, script, tmp_path, "100"])
    assert int(torn) >= 10  # so many kills came amid a save
    assert crowded.items() <= contents(tmp_path).items()
    save(tmp_path, 10**6, 10**6 + 1)
    assert len(list(tmp_path.glob("dbojax-save-*"))) == 2 + 1  # and the user's backup


def test_the_last_two_steps_are_kept(tmp_path):
    save(tmp_path, 9, 10, 100, np.int32(100), jnp.int32(101))
    names = sorted(path.name for path in tmp_path.iterdir())
    assert names == ["dbojax-save-100-0-of-1.1", "dbojax-save-101-0-of-1"]


def test_later_steps_are_set_aside_each_time(tmp_path):
    for _ in range(2):
        save(tmp_path, 90_000, 100_000)
        with pytest.warns(UserWarning, match=r"steps \[90000, 100000\] to .*set-aside"):
            save(tmp_path, 1)
        save(tmp_path, 2, 3, 4)
    assert restored(tmp_path) == 4
    assert [restored(path) for path in tmp_path.glob("set-aside-*")] == [100_000] * 2


def test_a_step_between_two_saves_keeps_both(tmp_path):
    save(tmp_path, 10, 30)
    with pytest.warns(UserWarning, match=r"steps \[30\]"):
        save(tmp_path, 20)
    shutil.rmtree(tmp_path / "dbojax-save-20-0-of-1")
    assert (restored(tmp_path), restored(tmp_path / "set-aside-30-1")) == (10, 30)


def test_later_steps_of_format_2_are_set_aside_and_earlier_ones_pruned(tmp_path):
    shutil.unpack_archive(Path(__file__).parents[1] / "compat/v0_2/saves.zip", tmp_path)
    directory = tmp_path / "leaves"  # steps 1 and 2
    later = (directory / "2-0.npz").read_bytes()
    with pytest.warns(UserWarning, match=r"steps \[2\]"):
        save(directory, 2)
    assert (directory / "set-aside-2-1/2-0.npz").read_bytes() == later
    assert (directory / "1-0.npz").exists()
    save(directory, 3)
    assert not (directory / "1-0.npz").exists()


@pytest.mark.parametrize("name", ["arrays.npz", "manifest.json"])
def test_no_flipped_bit_is_restored(name, tmp_path, recwarn):
    """A flip makes `restore` fall back with a warning, unless it hits unused bytes."""
    save(tmp_path, 1, 2)
    file = tmp_path / "dbojax-save-2-0-of-1" / name
    content, steps = np.fromfile(file, np.uint8), []
    for place in range(0, len(content), 7):
        flipped = content.copy()
        flipped[place] ^= 1 << place % 8
        flipped.tofile(file)
        steps.append(restored(tmp_path))
    told = [str(warning.message) for warning in recwarn]
    assert any("step 2 is damaged" in message for message in told)
    assert steps.count(1) > 0.8 * len(steps)


@pytest.mark.parametrize(
    "damage",
    [
        lambda file: file.write_bytes(file.read_bytes()[:-1]),
        lambda file: file.write_bytes(b""),
        Path.unlink,
    ],
    ids=["truncated", "emptied", "deleted"],
)
def test_saves_of_which_none_is_usable_are_an_error(damage, tmp_path):
    save(tmp_path, 1000, 1010)
    for file in tmp_path.glob("*/arrays.npz"):
        damage(file)
    with pytest.raises(
        ValueError, match=r"No checkpoint .* 1010 is .* 1000 is damaged"
    ):
        restored(tmp_path)


def test_an_error_that_the_caller_handles_is_no_failed_read(tmp_path):
    save(tmp_path, 1, 2)
    os.truncate(tmp_path / "dbojax-save-2-0-of-1/arrays.npz", 500)
    try:
        raise OSError(errno.ENOSPC, "No space left on device")
    except OSError:
        with pytest.warns(UserWarning, match="step 2 is damaged"):
            assert restored(tmp_path) == 1


def test_the_intact_arrays_of_another_step_are_noticed(tmp_path):
    save(tmp_path, 1000, 1010)
    shutil.copy(*sorted(tmp_path.glob("*/arrays.npz")))
    with pytest.warns(UserWarning, match="Restoring step 1000.*match its checksum"):
        restored(tmp_path)


def test_an_interrupted_training_run_is_restored(tmp_path):
    def train(x):
        def batch_at(step):
            if step == 4:
                raise KeyboardInterrupt

        dbo.training(lambda x, y, batch: -x * y, tx, batch_at, 8, 2, tmp_path)(x, 0.0)

    tx = optax.sgd(1.0)
    with pytest.raises(KeyboardInterrupt):
        train(3.0)
    like = jnp.zeros(()), tx.init(0.0)
    step, (params, _) = dbo.restore(tmp_path, like)
    assert (step, params) == (2, 6.0)
    with pytest.raises(KeyboardInterrupt):
        train(4.0)
    with pytest.raises(ValueError, match="states of several training runs"):
        dbo.restore(tmp_path, like)


@pytest.mark.parametrize(
    "spell",
    [Path.as_uri, lambda path: Path(path.as_uri()), lambda path: f"~/{path.name}"],
    ids=["file URL", "file URL in a Path", "home"],
)
def test_a_directory_is_where_its_name_says(spell, tmp_path, monkeypatch):
    meant, here = tmp_path / "my run", tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    monkeypatch.setenv("HOME", str(tmp_path))
    run(spell(meant), 2)
    assert restored(meant) == 2
    save(spell(meant), 5)
    assert restored(meant) == restored(spell(meant)) == 5
    assert not list(here.iterdir())


def test_other_urls_are_buckets_or_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for given in ("gs://bucket/run", Path("gs://bucket/run")):
        assert os.fspath(paths.resolve(given)) == "gs://bucket/run"  # without I/O
    for url in ("s3://bucket/run", "file://host/run"):
        with pytest.raises(ValueError, match=f"got '{url}'"):
            paths.resolve(url)
    (tmp_path / "~/run").mkdir(parents=True)  # where format 2 put it
    with pytest.raises(ValueError, match="also the literal name"):
        restored("~/run")


@pytest.mark.parametrize("step", [-1, 1.5, "3", True, np.arange(2)])
def test_a_step_is_a_natural_number(step, tmp_path):
    with pytest.raises(ValueError, match="`step` must be a non-negative integer"):
        dbo.save(tmp_path, step, ZEROS)


def test_saving_leaves_the_root_logger_unconfigured(tmp_path, monkeypatch):
    monkeypatch.setattr("logging.root.handlers", [])
    dbo.save(tmp_path, 1, np.ones(2))
    assert logging.root.handlers == []
