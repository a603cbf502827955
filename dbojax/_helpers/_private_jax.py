"""Every use of JAX's private names.

Each function imports what it needs. If JAX moves a name, the tests of its caller fail.
"""

import gc
import inspect
import itertools
from collections.abc import Callable
from typing import Any

import jax

THREADS = "PJRT_NPROC"  # XLA reads the size of its pool from this variable at the start


def cpu_lowerings() -> dict[Any, Callable]:
    """Return the lowering rules that are specific to CPUs, by primitive."""
    from jax._src.interpreters import mlir

    entries = mlir._platform_specific_lowerings["cpu"]
    return {primitive: entry.rule for primitive, entry in entries.items()}


def cache_decoder() -> Callable[[bytes], bytes]:
    """Return the function that decompresses an entry of the compilation cache."""
    from jax._src.compilation_cache import decompress_executable

    return decompress_executable


def pytree_entry(cls: type) -> tuple[Any, Any, dict[str, Any]]:
    """Return the functions that flatten and unflatten a class, or raise a KeyError.

    If JAX has made the first one, the dict has the arguments from which it did.
    A class of ``register_dataclass`` may have only that dict.
    """
    from jax._src import tree_util

    entry = _held_for(cls)
    if all(isinstance(name, str) for name in entry):
        return None, None, _fields(cls, entry)
    flatten, unflatten = entry
    is_made = getattr(flatten, "__module__", None) == tree_util.__name__
    given = inspect.getclosurevars(flatten).nonlocals if is_made else {}
    return flatten, unflatten, dict(given)


def _held_for(cls: type) -> list:
    """Return the two functions or the field names that jaxlib holds for a class.

    Its registry has no getter. To the garbage collector, it lists each class twice,
    followed by these objects.
    """
    held = gc.get_referents(jax.tree_util.default_registry)
    for i, pair in enumerate(itertools.pairwise(held)):
        if pair[0] is pair[1] is cls:
            rest = itertools.takewhile(lambda a: not isinstance(a, type), held[i + 2 :])
            return list(rest)
    raise KeyError(cls)


def _fields(cls: type, names: list[str]) -> dict[str, Any]:
    """Divide the fields of a registered dataclass, by flattening a blank instance."""
    blank = object.__new__(cls)
    for name in names:
        object.__setattr__(blank, name, name)
    data, meta = jax.tree_util.flatten_one_level(blank)
    return {"data_fields": list(data), "meta_fields": meta}


def coordinator() -> Any:
    """Return the client of the coordinator's key-value store; None without one."""
    from jax._src import distributed

    return distributed.global_state.client


def exit_handler() -> Callable:
    """Return JAX's ``atexit`` handler, which waits for all other processes."""
    from jax._src.api import clean_up

    return clean_up


def gloo() -> tuple[str, Callable[[str], Any] | None]:
    """Return the coordinator's address, and what makes a Gloo client at an address.

    JAX has no public way to set the address of Gloo. Other collectives give None.
    """
    from jax._src import distributed, xla_bridge
    from jax._src.lib import _jax  # pyright: ignore[reportPrivateImportUsage]

    state, make = distributed.global_state, xla_bridge.make_cpu_client
    client, collectives = state.client, _jax.make_gloo_tcp_collectives

    def cpu_client(hostname: str) -> Any:
        return make(collectives(distributed_client=client, hostname=hostname))

    kind = getattr(jax.config, "jax_cpu_collectives_implementation")  # noqa: B009
    return str(state.coordinator_address), cpu_client if kind == "gloo" else None
