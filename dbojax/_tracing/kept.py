"""Keep traces between the processes of one run, which all execute the same code.

Flower starts a process for each message, whose time would go mostly into tracing.
Outside `keeping`, these functions keep nothing.
"""

import contextlib
import contextvars
import functools
import pickle
from collections.abc import Callable, Iterator, MutableMapping
from typing import Any

import jax
import jax.export

from dbojax._helpers import _convolutions
from dbojax._tracing.fingerprint import digest

Store = MutableMapping[str, bytes]

_STORE = contextvars.ContextVar[Store | None]("store", default=None)
_MOST_BYTES = 2**24  # of a store; a program holds the arrays that it closes over


@contextlib.contextmanager
def keeping(store: Store | None) -> Iterator[None]:
    """Use a store that only this run's processes on this host have written."""
    token = _STORE.set(store)
    try:
        yield
    finally:
        _STORE.reset(token)


def value[T](name: str, compute: Callable[[], T]) -> T:
    """Return ``compute()``, or what it returned in an earlier process."""
    if (store := _STORE.get()) is None:
        return compute()
    if name in store:
        return pickle.loads(store[name])
    result = compute()
    # E.g. a user's class without a module.
    with contextlib.suppress(pickle.PicklingError, AttributeError, TypeError):
        store[name] = pickle.dumps(result)
    return result


def jit(name: str, function: Callable) -> Callable:
    """Return ``jax.jit(function)``, traced once in a run for each kind of arguments."""
    jitted = jax.jit(function)

    def exported(args: tuple, room: int) -> tuple[bytearray, Any] | None:
        leaves, structure = jax.tree.flatten(args)
        flat = jax.jit(lambda *a: jax.tree.leaves(jitted(*structure.unflatten(a))))
        results = jax.tree.structure(jitted.eval_shape(*args))
        try:
            program = jax.export.export(flat)(*leaves).serialize()
        except NotImplementedError, ValueError, ImportError:
            return None  # JAX cannot export callbacks, and needs `flatbuffers`
        return (program, results) if len(program) <= room else None

    @functools.lru_cache(4)  # a client that replays calls one program many times
    def imported(program: bytes) -> Callable:
        return jax.jit(jax.export.deserialize(bytearray(program)).call)

    @_convolutions.own_program()
    def call(*args: Any) -> Any:
        if (store := _STORE.get()) is None:
            return jitted(*args)
        leaves, structure = jax.tree.flatten(args)
        try:
            kinds = repr((structure, list(map(jax.typeof, leaves))))
        except TypeError:  # `jit` has the better message
            return jitted(*args)
        own, room = (
            f"{name} {digest(kinds)}",
            _MOST_BYTES - sum(map(len, store.values())),
        )
        if (found := value(own, lambda: exported(args, room))) is None:
            return jitted(*args)
        program, results = found
        return results.unflatten(imported(bytes(program))(*leaves))

    return call
