"""A stand-in for the part of TensorFlow through which etils reaches a bucket.

As in TensorFlow 2.22, no error is an `OSError`, a file sends its first request when it
is used, `seek` and `isdir` send requests, and `isdir` hides their failure.
"""

import io
import types


class OpError(Exception):
    pass


class NotFoundError(OpError):
    pass


class UnavailableError(OpError):
    pass


errors = types.SimpleNamespace(
    OpError=OpError,
    NotFoundError=NotFoundError,
    FailedPreconditionError=type("FailedPreconditionError", (OpError,), {}),
    AlreadyExistsError=type("AlreadyExistsError", (OpError,), {}),
)


def tensorflow(objects, request):
    """Return the module for objects by "bucket/name"; `request()` may raise."""

    def content(path):
        request()
        if path[5:] not in objects:
            raise NotFoundError(path)
        return objects[path[5:]]

    def below(path):
        request()
        start = f"{path[5:].rstrip('/')}/"
        return [name.removeprefix(start) for name in objects if name.startswith(start)]

    class GFile:
        def __init__(self, path, mode):
            self.path, self.mode, self.buffer = path, mode, None

        def __enter__(self):
            return self

        def __exit__(self, *_):
            if self.buffer and "w" in self.mode:
                request()
                objects[self.path[5:]] = self.buffer.getvalue()

        def write(self, data):
            self.buffer = self.buffer or io.BytesIO()
            self.buffer.write(data.encode() if isinstance(data, str) else data)

        def fetched(self):
            self.buffer = self.buffer or io.BytesIO(content(self.path))
            return self.buffer

        def read(self, n=-1):
            data = self.fetched().read(n)
            return data if "b" in self.mode else data.decode()

        def seek(self, offset, whence=0):
            if whence == 2 and offset:
                request()  # for the size
            self.fetched().seek(offset, whence)

        def tell(self):
            return self.fetched().tell()

        def seekable(self):
            return True

    def isdir(path):
        try:
            return bool(below(path))
        except OpError:
            return False

    def listdir(path):
        if not isdir(path):
            raise NotFoundError(path)
        return sorted({"".join(name.partition("/")[:2]) for name in below(path)} - {""})

    def makedirs(path):
        request()
        objects[f"{path[5:]}/"] = b""

    def remove(path):
        content(path)
        del objects[path[5:]]

    def rmtree(path):
        for name in below(path):
            remove(f"{path}/{name}")

    def copy(path, target, overwrite):
        objects[target[5:]] = content(path)

    gfile = types.SimpleNamespace(
        GFile=GFile,
        exists=lambda path: bool(below(path)) or path[5:] in objects,
        mkdir=makedirs,
        **{f.__name__: f for f in (isdir, listdir, makedirs, remove, rmtree, copy)},
    )
    return types.SimpleNamespace(errors=errors, io=types.SimpleNamespace(gfile=gfile))
