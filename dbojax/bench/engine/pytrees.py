"""Pickle a class together with its entry in JAX's registry of pytrees."""

import dataclasses
import functools
import pickle
from collections.abc import Callable, Collection
from typing import Any

from jax import tree_util

from dbojax._helpers import _private_jax


def reduced(cls: type, usual: Any, own: Collection[str]) -> Any:
    """Extend cloudpickle's reduction of a class, given the user's own modules."""
    if (register := _registration(cls)) is None:
        return usual
    if usual is NotImplemented:  # a library's class, which the user may have registered
        modules = {getattr(f, "__module__", None) for f in register.keywords.values()}
        is_own = not modules.isdisjoint({"__main__", *own})
        if not is_own and register.func is not tree_util.register_dataclass:
            return usual
        usual = pickle.loads, (pickle.dumps(cls),), None, None, None, None
    if len(usual) < 6:  # a built-in type
        return usual
    make, arguments, state, _, _, fill = usual
    if fill and dataclasses.is_dataclass(cls) and cls.__bases__ != (object,):
        fields = [(f.name, f.init, dict(f.metadata)) for f in dataclasses.fields(cls)]
        make, arguments = _with_fields, (make, arguments, fields)
    return make, arguments, (fill, state, register), None, None, _restore


def _with_fields(make: Callable, arguments: tuple, fields: list[tuple]) -> type:
    """Make cloudpickle's empty class, but with the fields of a dataclass.

    Bases such as ``equinox.Module`` register a class when it is made, and only once.
    """
    declared: dict[str, Any] = {
        name: dataclasses.field(init=init, metadata=metadata, kw_only=True)
        for name, init, metadata in fields
    }
    body = declared | {"__annotations__": dict.fromkeys(declared, Any)}
    is_body = [isinstance(a, dict) and "__slots__" not in a for a in arguments]
    cls = make(*(a | body if b else a for a, b in zip(arguments, is_body, strict=True)))
    for name, field in declared.items():
        if vars(cls).get(name) is field:  # no base has used it
            delattr(cls, name)
    return cls


def _restore(cls: type, parts: tuple[Callable | None, Any, Callable]) -> None:
    fill, state, register = parts
    if fill:
        fill(cls, state)
    if _registration(cls) is None:
        register(cls)


def _registration(cls: type) -> functools.partial | None:
    """Return a function that registers a copy of a class as the class is registered."""
    try:
        flatten, unflatten, given = _private_jax.pytree_entry(cls)
    except KeyError, TypeError, ValueError:
        return None
    if getattr(flatten, "__module__", "").startswith("chex."):
        return None  # its instances register it when they are unpickled
    if given.keys() >= {"data_fields", "meta_fields"}:
        fields = {name: given[name] for name in ("data_fields", "meta_fields")}
        names = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
        kept = *given["data_fields"], *given["meta_fields"]
        fields["drop_fields"] = [each.name for each in names if each.name not in kept]
        return functools.partial(tree_util.register_dataclass, **fields)
    keyed = given.get("flatten_with_keys", getattr(cls, "tree_flatten_with_keys", None))
    return functools.partial(
        tree_util.register_pytree_node,
        flatten_func=flatten,
        unflatten_func=unflatten,
        flatten_with_keys_func=keyed,
    )


def outline(node: Any) -> list[str]:
    """Return the keys of a node's children."""
    return [str(key) for key, _ in tree_util.flatten_one_level_with_keys(node)[0]]


def check(nodes: Collection[tuple[Any, list[str]]]) -> None:
    """Check that unpickled nodes have the `outline` of their originals."""
    for node, wanted in nodes:
        if not tree_util.is_tree_node(type(node)) or outline(node) != wanted:
            raise pickle.UnpicklingError(
                f"The pytree class {type(node).__name__} cannot be registered in a "
                "worker. Use `jax.tree_util.register_dataclass`, or install its module."
            )
