"""Pickle calls for workers, which get each large object once and keep it."""

import contextlib
import importlib
import io
import marshal
import pickle
import sys
import uuid
import weakref
from collections.abc import Collection, Iterator, Mapping
from types import CodeType, ModuleType
from typing import Any

import jax

from dbojax.bench.engine import own_code, pytrees

_JITTED: Any = type(jax.jit(abs))

_alive: weakref.WeakValueDictionary[str, Shared] = weakref.WeakValueDictionary()


class Shared:
    """An object that a worker keeps between calls, as long as the caller does."""

    def __init__(self) -> None:
        self.token = uuid.uuid4().hex
        self.cache: dict[Any, Any] = {}  # of each process; it is not sent
        _alive[self.token] = self

    def release(self) -> None:
        """Empty the cache, and let the workers drop their copies."""
        self.cache.clear()
        _alive.pop(self.token, None)

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"cache": {}}


class Missing(Exception):
    """A call names a shared object that this worker does not have."""


def alive() -> set[str]:
    """Return the tokens of the shared objects that this process has made and keeps."""
    return set(_alive)


def pack(value: Any, known: Collection[str] = ()) -> tuple[bytes, dict[str, bytes]]:
    """Pickle a value, and by token the shared objects in it that are not known."""
    import cloudpickle

    parcels: dict[str, bytes] = {}
    own = own_code.modules()
    registered: set[type] = set()  # the classes that the worker may have to register

    class Pickler(cloudpickle.Pickler):
        top: Any = None
        nodes: dict[type, Any]  # an instance of each pytree class

        def reducer_override(self, obj: Any) -> Any:
            if isinstance(obj, CodeType):  # cloudpickle drops the name of its file
                return marshal.loads, (marshal.dumps(obj),)
            if isinstance(obj, _JITTED):  # JAX drops attributes that `eval_shape` needs
                make, arguments, state, *_ = obj.__reduce_ex__(2)
                return make, arguments, (state, vars(obj)), None, None, _restore
            if isinstance(obj, type):
                usual = super().reducer_override(obj)
                if (reduced := pytrees.reduced(obj, usual, own)) is not NotImplemented:
                    registered.add(obj)
                return reduced
            if jax.tree_util.is_tree_node(type(obj)):
                self.nodes.setdefault(type(obj), obj)
                if name := _sentinel(obj, own):
                    return _constant, name
            return super().reducer_override(obj)

        def persistent_id(self, obj: Any) -> Any:
            if not isinstance(obj, Shared) or obj is self.top:
                return None
            if obj.token not in known and obj.token not in parcels:
                parcels[obj.token] = dumps(obj)
            return obj.token

    def dumps(top: Any) -> bytes:
        pickler = Pickler(file := io.BytesIO())
        pickler.top, pickler.nodes = top, {}
        pickler.dump(top)
        nodes = [node for cls, node in pickler.nodes.items() if cls in registered]
        pickler.dump([(node, pytrees.outline(node)) for node in nodes])
        return file.getvalue()

    with _own_code_by_value(cloudpickle, own):
        return dumps(value), parcels


def unpack(data: bytes, parcels: Mapping[str, bytes], kept: dict[str, Shared]) -> Any:
    """Undo `pack`, and add the new shared objects to those that are kept."""

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, pid: Any) -> Any:
            if pid not in kept:
                if pid not in parcels:
                    raise Missing
                kept[pid] = unpack(parcels[pid], parcels, kept)
            return kept[pid]

    unpickler = Unpickler(io.BytesIO(data))
    value = unpickler.load()
    pytrees.check(unpickler.load())
    return value


def _restore(jitted: Any, state: tuple[Any, dict[str, Any]]) -> None:
    jitted.__setstate__(state[0])
    vars(jitted).update(state[1])


def _sentinel(node: Any, own: Collection[str]) -> tuple[str, str] | None:
    """Return the module and name of a library's empty node, which may need identity.

    The tree structures of equinox hold one.
    """
    module = type(node).__module__
    if module in {"__main__", *own} or getattr(node, "__dict__", None) != {}:
        return None
    names = getattr(sys.modules.get(module), "__dict__", {})
    return next(((module, name) for name in names if names[name] is node), None)


def _constant(module: str, name: str) -> Any:
    return getattr(importlib.import_module(module), name)


@contextlib.contextmanager
def _own_code_by_value(
    cloudpickle: Any, modules: Mapping[str, ModuleType]
) -> Iterator[None]:
    """Send the code of modules that are not installed, as this process has it.

    A worker may lack their files, or have imported them before an edit.
    """
    registered = cloudpickle.list_registry_pickle_by_value()
    own = [module for name, module in modules.items() if name not in registered]
    for module in own:
        cloudpickle.register_pickle_by_value(module)
    try:
        yield
    finally:
        for module in own:
            cloudpickle.unregister_pickle_by_value(module)
