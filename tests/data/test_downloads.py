"""Named data sets, from a directory and from a server on loopback."""

import gc
import gzip
import hashlib
import http.server
import io
import pickle
import tarfile
import threading
import types
import warnings

import numpy as np
import pytest

from dbojax import data
from dbojax._checkpoint.manifest import checksum
from dbojax.data import catalog, downloads
from dbojax.data.downloads import Remote

ROWS = b"-1 1:0.5 3:2\n+1 2:-1.5\n"
MD5 = hashlib.md5(ROWS).hexdigest()


@pytest.fixture
def server(tmp_path, monkeypatch):
    """A server of `server.files`; it breaks off the file "cut".

    Each request takes one of `server.faults`, if any: a status, other content, or the
    number of bytes after which the connection breaks, as a slice.
    """

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            fault = self.server.faults.pop(0) if self.server.faults else None
            content = self.server.files.get(self.path[1:])
            status = 404 if content is None else fault if type(fault) is int else 200
            content = fault if isinstance(fault, bytes) else content or b""
            self.server.requests += 1
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            sent = fault if isinstance(fault, slice) else slice(None)
            self.wfile.write(content[:13] if self.path == "/cut" else content[sent])

        def log_message(self, *_):
            pass

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setenv("DBOJAX_DATA", str(tmp_path / "data"))
    monkeypatch.setattr(downloads, "cache", lambda: tmp_path / "cache")
    monkeypatch.setattr("pooch.core.time", types.SimpleNamespace(sleep=lambda _: None))
    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.files = {"a9a": ROWS, "cut": ROWS}
        server.faults, server.requests = [], 0
        server.url = f"http://127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):
        gc.collect()  # pooch leaves the connection of a failed request open


def test_a_set_is_downloaded_once_and_a_local_copy_comes_first(
    server, tmp_path, monkeypatch
):
    monkeypatch.setattr(catalog, "_LIBSVM", server.url)
    train, test = data.load("a9a")
    assert train.inputs.toarray().tolist() == [[0.5, 0, 2], [0, -1.5, 0]]
    assert (train.labels.tolist(), train.name, test) == ([0, 1], "a9a", None)
    server.files.clear()
    assert data.load("a9a")[0].inputs.shape == (2, 3)
    (tmp_path / "data/libsvm").mkdir(parents=True)
    (tmp_path / "data/libsvm/a9a.gz").write_bytes(gzip.compress(2 * ROWS))
    assert data.load("a9a")[0].inputs.shape == (4, 3)


@pytest.mark.parametrize(
    ("name", "md5"), [("cut", MD5), ("cut", None), ("a9a", "0" * 32), ("absent", MD5)]
)
def test_a_failed_download_leaves_no_file_and_says_what_to_put_where(
    server, tmp_path, name, md5
):
    with pytest.raises(FileNotFoundError) as error:
        downloads.locate("set", [Remote(server.url + name, md5)])
    assert server.url + name in str(error.value)
    assert str(tmp_path / "data" / "set") in str(error.value)
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]


def test_a_download_is_retried(server):
    server.faults = [503, slice(2), b"other bytes"]
    [path] = downloads.locate("set", [Remote(server.url + "a9a", MD5)])
    assert (path.read_bytes(), list(path.parent.iterdir())) == (ROWS, [path])


@pytest.mark.parametrize("page", [b"\n<!DOCTYPE html>", b"", b'{"error": "log in"}'])
def test_what_is_not_the_data_does_not_stay_in_the_cache(
    server, tmp_path, monkeypatch, page
):
    monkeypatch.setattr(catalog, "_LIBSVM", server.url)
    server.faults = [page] * 9
    with pytest.raises((FileNotFoundError, ValueError)):
        data.load("a9a")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
    server.faults = []
    (tmp_path / "cache/libsvm/a9a").write_bytes(page)  # as 0.3.0 has left it
    with pytest.raises((FileNotFoundError, ValueError)):
        data.load("a9a")
    assert data.load("a9a")[0].inputs.shape == (2, 3)


def test_the_archive_of_20_newsgroups_is_read_as_scikit_learn_reads_it(
    server, tmp_path, monkeypatch
):
    from sklearn import datasets

    for part, group, number in np.ndindex(2, 3, 4):
        place = tmp_path / f"posts/20news-bydate-{('train', 'test')[part]}/g{2 - group}"
        place.mkdir(parents=True, exist_ok=True)
        text = f"caf\xe9 part{part} group{group} number{number}"
        (place / str(8 + number)).write_bytes(text.encode("latin1"))
    path = tmp_path / "data/20newsgroups/20news-bydate.tar.gz"
    path.parent.mkdir(parents=True)
    with tarfile.open(path, "w:gz") as archive:
        archive.add(tmp_path / "posts", ".")
    remote = Remote(f"{server.url}5#{path.name}", sha256=checksum(path.read_bytes()))
    monkeypatch.setattr(catalog, "_NEWSGROUPS", remote)
    files = datasets.load_files(
        tmp_path / "posts/20news-bydate-test", encoding="latin1"
    )
    order = np.random.RandomState(42).permutation(12)  # of `fetch_20newsgroups`
    assert catalog._posts(path)[1][0] == [files.data[i] for i in order]
    train, test = data.load("20newsgroups")
    assert (train.name, server.requests) == ("20newsgroups", 0)
    np.testing.assert_array_equal(test.labels, files.target[order])
    server.files["5"] = path.read_bytes()
    path.write_bytes(server.files["5"][:99])
    with pytest.raises(ValueError, match="damaged or incomplete"):
        data.load("20newsgroups")
    path.unlink()
    np.testing.assert_array_equal(data.load("20newsgroups")[1].labels, test.labels)


def test_a_damaged_file_in_the_cache_is_replaced(server):
    remote = Remote(server.url + "a9a", MD5)
    downloads.locate("set", [remote])[0].write_bytes(b"damaged")
    assert downloads.locate("set", [remote])[0].read_bytes() == ROWS


def test_cifar10_is_unpickled_only_with_its_checksum(server, tmp_path, monkeypatch):
    planes = np.random.default_rng(0).integers(256, size=(2, 3, 32, 32), dtype="u1")
    batch = pickle.dumps({"data": planes.reshape(2, -1), "labels": [1, 0]})
    with tarfile.open(fileobj=(packed := io.BytesIO()), mode="w:gz") as archive:
        for name in ("data_batch_1", "data_batch_2", "test_batch"):
            member = tarfile.TarInfo(f"cifar-10-batches-py/{name}")
            member.size = len(batch)
            archive.addfile(member, io.BytesIO(batch))
    content = server.files["c.tar.gz"] = packed.getvalue()
    remote = Remote(server.url + "c.tar.gz", hashlib.md5(content).hexdigest())
    monkeypatch.setattr(catalog, "_CIFAR10", remote)
    train, test = data.load("cifar10")
    assert train.labels.tolist() == [1, 0, 1, 0]
    np.testing.assert_array_equal(test.inputs[1, :, :, 2], planes[1, 2])
    (tmp_path / "data/cifar10").mkdir(parents=True)
    (tmp_path / "data/cifar10/c.tar.gz").write_bytes(content + b"\0")
    with pytest.raises(ValueError, match="differs from"):
        data.load("cifar10")
