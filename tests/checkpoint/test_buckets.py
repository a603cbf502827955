"""Checkpoints in a bucket, which has objects and no directories.

Orbax, etils and gcsfs are the real ones. A dictionary answers the requests of gcsfs,
and sockets are refused, so nothing is contacted. That holds to the end of a process of
its own, since `dbo.training` deletes its files whenever the garbage is collected.
"""

import io
import socket
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from etils.epath import backend, gpath

import dbojax as dbo
from dbojax.checkpoint import paths, store, trees

PLACE = "gs://bucket/run"


def refuse(*arguments, **options):
    raise AssertionError("This test must not use the network.")


def mock_for_good():
    """Return the contents by "bucket/name"; a change is like another process's work."""
    monkeypatch = pytest.MonkeyPatch()  # never undone
    monkeypatch.setenv("EPATH_USE_TF", "0")
    monkeypatch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")
    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    for name in "connect", "connect_ex":
        monkeypatch.setattr(socket.socket, name, refuse)
    import gcsfs.core
    from orbax.checkpoint._src.path import gcs_utils

    objects = {}

    def put(path, content):
        objects[path] = content
        bucket.invalidate_cache(bucket._parent(path))

    class Upload(io.BytesIO):
        def close(self):
            if not self.closed:
                put(self.path, self.getvalue())
            super().close()

        def seek(self, *arguments):
            raise RuntimeError("TensorFlow's files cannot seek while they are written.")

    def described(path):
        name = path.partition("/")[2]
        return {"kind": "storage#object", "name": name, "size": len(objects[path])}

    class Bucket(gcsfs.core.GCSFileSystem):
        cachable, _request = False, refuse

        async def _call(self, method, form, bucket=None, name=None, **query):
            if form == "b/{}/o":
                start = f"{bucket}/{query.get('prefix') or ''}"
                found = sorted(p for p in objects if p.startswith(start))
                deep = [
                    p
                    for p in found
                    if query.get("delimiter") and "/" in p[len(start) :]
                ]
                tops = {p[len(bucket) + 1 : p.index("/", len(start)) + 1] for p in deep}
                items = [described(p) for p in found if p not in deep]
                return {
                    "items": items,
                    "prefixes": sorted(tops),
                    "kind": "storage#objects",
                }
            if name is None:
                return {"name": bucket}
            if (path := f"{bucket}/{name}") not in objects:
                raise FileNotFoundError(path)
            return objects.pop(path) and None if method == "DELETE" else described(path)

        async def _rm_files(self, paths):
            for path in paths:
                objects.pop(path, None)
                self.invalidate_cache(self._parent(path))
            return []

        def _open(self, path, mode="rb", **_):
            path = self._strip_protocol(path)
            if "w" in mode:
                (file := Upload()).path = path
                return file
            if path not in objects:
                raise FileNotFoundError(path)
            return io.BytesIO(objects[path])

    bucket = Bucket(token="anon", project="none", endpoint_url="http://127.0.0.1:9")
    monkeypatch.setattr(backend.fsspec_backend, "_get_filesystem", lambda name: bucket)
    stand_ins = {
        "is_hierarchical_namespace_enabled": lambda _: False,
        "is_zonal_bucket": lambda _: False,
        "write_json": lambda path, text, **_: put(str(path)[5:], text.encode()),
        "get_kvstore_for_gcs": refuse,
        "_get_storage_client": refuse,
        "_get_storage_control_client": refuse,
    }
    for name, function in stand_ins.items():
        monkeypatch.setattr(gcs_utils, name, function, raising=False)
    return objects


def restored(place=PLACE):
    step, value = dbo.restore(place, np.zeros(()))
    assert value == step
    return step


def save(*steps, **options):
    for step in steps:
        dbo.save(PLACE, step, np.array(float(step)), **options)


def saves_are_kept_set_aside_and_seen_as_on_a_disk(objects):
    assert restored() == 0
    save(70, 80, 90, 100, keep=3)
    with pytest.warns(
        UserWarning, match=r"moved the checkpoints of steps \[80, 90, 100\]"
    ):
        save(10)
    assert (restored(), restored(f"{PLACE}/set-aside-100-1")) == (10, 100)
    save(20)
    later = {name: objects.pop(name) for name in list(objects) if "save-20" in name}
    assert restored() == 10
    objects |= {name: v for name, v in later.items() if "commit_success" not in name}
    assert restored() == 10
    objects |= later
    assert restored() == 20


def runs_and_training_resume(objects):
    key = jax.random.key(7)

    def step(key, state, batch):
        return state + 1, {"x": state}

    for steps, resume in (4, True), (6, True), (2, False):
        options = {"every": 2, "checkpoint": PLACE, "resume": resume}
        _, history = dbo.run(step, key, jnp.zeros(()), None, steps, **options)
        assert (history["x"].tolist(), restored()) == (list(range(steps)), steps)

    def derivative(folder):
        loss = lambda x, w, batch: (w - x) ** 2  # noqa: E731
        train = dbo.training(loss, optax.sgd(0.1), lambda t: (), 9, folder=folder)
        return jax.grad(lambda x: train(x, jnp.zeros(())))(1.0)

    np.testing.assert_allclose(derivative("gs://bucket/training"), 1 - 0.8**9)


@pytest.mark.slow
@pytest.mark.parametrize(
    "check", [saves_are_kept_set_aside_and_seen_as_on_a_disk, runs_and_training_resume]
)
def test_a_bucket_is_like_a_disk(check):
    command = [sys.executable, "-m", "tests.checkpoint.test_buckets", check.__name__]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    assert "Traceback" not in done.stderr, done.stderr[-3000:]


def test_a_directory_named_like_a_scheme_stays_on_the_disk(tmp_path, monkeypatch):
    for given in "/gs/run", "file:///s3/run", "/hf":
        assert not paths.is_remote(path := paths.resolve(given))
        assert "://" not in str(path / "part")
    monkeypatch.setattr(gpath, "_URI_SCHEMES", {tmp_path.parts[1]})
    store.write(
        paths.resolve(tmp_path) / "dbojax-save-3-0-of-1", *trees.snapshot(3.0, 3)
    )
    assert dbo.restore(tmp_path, 0.0) == (3, 3.0)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    globals()[sys.argv[1]](mock_for_good())
