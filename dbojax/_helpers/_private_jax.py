"""Every use of JAX's private names.

Each function imports what it needs. It raises one of `MOVED` if JAX has moved a name,
and its caller then does without the feature.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import jax

MOVED = ImportError, AttributeError


def has_started() -> bool:
    """Return whether a backend has been initialized."""
    from jax._src import xla_bridge

    return xla_bridge.backends_are_initialized()


def cpu_lowerings() -> dict[Any, Callable]:
    """Return the lowering rules that are specific to CPUs, by primitive."""
    from jax._src.interpreters import mlir

    entries = mlir._platform_specific_lowerings["cpu"]
    return {primitive: entry.rule for primitive, entry in entries.items()}


def cache_decoder() -> Callable[[bytes], bytes]:
    """Return the function that decompresses an entry of the compilation cache."""
    from jax._src.compilation_cache import decompress_executable

    return decompress_executable


def pytree_entry(cls: type) -> tuple[Callable, Callable, dict[str, Any]]:
    """Return the functions that flatten and unflatten a class, or raise a KeyError.

    If JAX has made the first one, the dict has the arguments from which it did.
    """
    from jax._src import tree_util

    entry = tree_util._registry[cls]
    is_made = getattr(entry.to_iter, "__module__", None) == tree_util.__name__
    given = inspect.getclosurevars(entry.to_iter).nonlocals if is_made else {}
    return entry.to_iter, entry.from_iter, dict(given)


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
