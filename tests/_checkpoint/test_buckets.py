"""Checkpoints in a bucket, which has objects and no directories.

Orbax, etils and gcsfs are the real ones. A dictionary answers the requests of gcsfs, or
of a stand-in for TensorFlow, which etils prefers. Sockets are refused, so nothing is
contacted. That holds to the end of a process of its own, since `dbo.training` deletes
its files whenever the garbage is collected.
"""

import io
import itertools
import socket
import subprocess
import sys
import warnings

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from etils.epath import backend, gpath

import dbojax as dbo
from dbojax._checkpoint import paths, store, trees
from dbojax.distributed import rounds
from tests._checkpoint import gfile

PLACE = "gs://bucket/run"
FAULTS = []  # for each of the next requests, None or the error that it raises


def request():
    if FAULTS and (error := FAULTS.pop(0)):
        raise error


def refuse(*arguments, **options):
    raise AssertionError("This test must not use the network.")


def mock_for_good(library):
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
        request()
        objects[path] = content
        bucket.invalidate_cache(bucket._parent(path))

    class Upload(io.BytesIO):
        def close(self):
            if not self.closed:
                content = self.getvalue()
                super().close()
                put(self.path, content)

        def seek(self, *arguments):
            raise RuntimeError("TensorFlow's files cannot seek while they are written.")

    class Download(io.BytesIO):
        is_fetched = False

        def read(self, *size):
            if not self.is_fetched:  # gcsfs fetches a small object at its first read
                request()
            self.is_fetched = True
            return super().read(*size)

        read1 = read

    def described(path):
        name = path.partition("/")[2]
        return {"kind": "storage#object", "name": name, "size": len(objects[path])}

    class Bucket(gcsfs.core.GCSFileSystem):
        cachable, _request = False, refuse

        async def _call(self, method, form, bucket=None, name=None, **query):
            request()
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
                request()
                objects.pop(path, None)
                self.invalidate_cache(self._parent(path))
            return []

        def _open(self, path, mode="rb", **_):
            path = self._strip_protocol(path)
            if "w" in mode:
                (file := Upload()).path = path
                return file
            request()
            if path not in objects:
                raise FileNotFoundError(path)
            return Download(objects[path])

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
    if library == "tensorflow":
        monkeypatch.setattr(gpath, "_is_tf_installed", lambda: True)
        monkeypatch.setattr(gpath, "_is_zonal_gcs_bucket", lambda _: False, False)
        monkeypatch.setattr(
            backend._TfBackend, "tf", gfile.tensorflow(objects, request)
        )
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
    [name] = (name for name in later if name.endswith("arrays.npz"))
    whole = objects.pop(name)
    for damaged in {}, {name: whole[:100]}, {name: whole[:150] + b"?" + whole[151:]}:
        objects |= damaged
        with pytest.warns(UserWarning, match="step 20 is damaged"):
            assert restored() == 10


def a_name_is_no_pattern(objects):
    places = [f"gs://bucket/{name}" for name in ("seed0", "seed[0]", "seed*", "seed?")]
    for last, place in enumerate(places, 2):
        for step in range(1, last + 1):
            dbo.save(place, step, np.array(float(step)))
    for last, place in enumerate(places, 2):
        assert restored(place) == last
        parts = {n.split("/")[2] for n in objects if n.startswith(place[5:] + "/")}
        assert parts - {""} == {f"dbojax-save-{t}-0-of-1" for t in (last - 1, last)}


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


def after_each_fault(objects, action):
    """Let each request of an action fail in turn; yield whether the action has ended.

    The errors are those of gcsfs for the statuses 503 and 403, and of a lost link, or
    TensorFlow's for an outage.
    """
    from gcsfs.retry import HttpError

    before, rng = dict(objects), np.random.default_rng(0)
    for number in itertools.count():
        objects.clear()
        objects.update(before)
        paths.children(paths.resolve(PLACE))  # forgets the listings
        kinds = HttpError({"code": 503}), OSError("Forbidden"), ConnectionResetError()
        if gpath._is_tf_installed():
            kinds = [gfile.UnavailableError()] * 3
        FAULTS[:] = [None] * number + [kinds[rng.integers(3)]]
        try:
            action()
            has_ended = True
        except OSError:
            has_ended = False
        was_last = bool(FAULTS)
        FAULTS.clear()
        yield has_ended
        if was_last:
            assert has_ended
            assert number > 20
            return


def no_fault_harms_a_server(objects):
    targets = np.random.default_rng(0).normal(size=(3, 20))
    channel = dbo.channels.ef21(dbo.compressors.top_k(0.5))
    tx = [dbo.communicate(channel, nodes=3), optax.sgd(0.1)]
    loss = lambda w, target: jnp.sum((w - target) ** 2)  # noqa: E731
    protocol = dbo.optim.protocol(tx, loss, np.zeros(20), views=True)
    load = lambda client, t, directory: targets[client]  # noqa: E731

    def stored(server):
        return server._ledger.state, server._ledger.shares

    def play(server, clients):
        requests = server.requests(clients).items()
        server.finish(
            {c: rounds.reply(protocol, load, c, "", r, PLACE) for c, r in requests}
        )
        server.save()

    server, states = rounds.Server(protocol, PLACE), {}
    for clients in [0, 1, 2], [0], [1], [2]:
        before = dict(objects)
        play(server, clients)
        states[server.round] = stored(server)
    objects.clear()
    objects.update(before)

    for has_ended in after_each_fault(
        objects, lambda: play(rounds.Server(protocol, PLACE), [2])
    ):
        server = rounds.Server(protocol, PLACE)
        assert server.round >= 3 + has_ended
        chex.assert_trees_all_equal(stored(server), states[server.round])
        if server.round == 3:  # the client has kept its state, too
            play(server, [2])
            chex.assert_trees_all_equal(stored(server), states[4])
    counts = []
    for _ in range(8):
        play(server, [0, 1, 2])
        counts.append(sum("dbojax-vectors" in name for name in objects))
    assert counts[-1] == counts[2]  # those that no save names are deleted


def no_fault_harms_a_run(objects):
    def run(steps):
        given = lambda key, x, _: (x + 1, {"x": x}), jax.random.key(0), jnp.zeros(())
        return dbo.run(*given, None, steps, every=2, checkpoint=PLACE)[1]

    seconds = run(4)["seconds"].tolist()
    for has_ended in after_each_fault(objects, lambda: run(6)):
        assert restored() >= 4 + 2 * has_ended
        history = run(6)
        assert history["x"].tolist() == list(range(6))
        assert history["seconds"][:4].tolist() == seconds  # no step was repeated


@pytest.mark.parametrize(
    ("library", "check"),
    [
        ("gcsfs", saves_are_kept_set_aside_and_seen_as_on_a_disk),
        ("gcsfs", a_name_is_no_pattern),
        ("gcsfs", runs_and_training_resume),
        ("gcsfs", no_fault_harms_a_server),
        ("gcsfs", no_fault_harms_a_run),
        ("tensorflow", no_fault_harms_a_run),
    ],
)
def test_a_bucket_is_like_a_disk(library, check):
    module = "tests._checkpoint.test_buckets"
    command = [sys.executable, "-m", module, check.__name__, library]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    assert "Traceback" not in done.stderr, done.stderr[-3000:]


def test_a_missing_library_is_no_outage(monkeypatch):
    def missing(name):
        raise ImportError("Please install gcsfs.")

    monkeypatch.setattr(gpath, "_is_tf_installed", lambda: False)
    monkeypatch.setattr(backend.fsspec_backend, "_get_filesystem", missing)
    with pytest.raises(ImportError, match="install gcsfs"):
        restored()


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
    warnings.simplefilter("error", UserWarning)  # such as that of a lost file
    globals()[sys.argv[1]](mock_for_good(sys.argv[2]))
