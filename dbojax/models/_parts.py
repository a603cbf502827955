"""Select parameters by their paths, and join the parts again."""

import itertools
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import jax
import jax.numpy as jnp

from dbojax._helpers import _check
from dbojax.models._layers import Adapter, Path, at


def partition(tree: Mapping, names: Sequence[Any]) -> tuple[dict, dict]:
    """Return the entries of nested dictionaries that no name matches, and the rest."""
    for name in names:
        if not _divided(tree, [name])[1]:
            paths = [
                jax.tree_util.keystr(path, simple=True, separator="/")
                for path, _ in jax.tree.leaves_with_path(tree)[:4]
            ]
            raise ValueError(
                f"`names` must be among {list(tree)}, or match paths such as "
                f"{paths}, got {name!r}. A `*` matches any part of a path."
            )
    others, named = _divided(tree, names)
    return others, {name: named[name] for name in names if name in named} | named


def _divided(
    tree: Mapping, names: Sequence[Any], prefix: str = ""
) -> tuple[dict, dict]:
    others, named = {}, {}
    for key, part in tree.items():
        path = f"{prefix}{key}"
        if any(path == name or fnmatchcase(path, name) for name in map(str, names)):
            named[key] = part
            continue
        inner = part if isinstance(part, Mapping) else {}
        rest, found = _divided(inner, names, f"{path}/")
        if found:
            named[key] = found
        if rest or not found:
            others[key] = rest if found else part
    return others, named


def joined(*parts: Mapping) -> dict:
    """Return the union of disjoint nested dictionaries."""
    whole = {}
    for key, value in (item for part in parts for item in part.items()):
        if key in whole:
            nested = isinstance(value, Mapping) and isinstance(whole[key], Mapping)
            _check.that(nested, f"Two parts of `params` hold the same {key!r}.")
        whole[key] = joined(whole[key], value) if key in whole else value
    return whole


def restricted(adapter: Adapter, names: Sequence[str]) -> Adapter:
    """Return a model of the named parameters, which closes over the others."""
    frozen, params = partition(adapter.params, names)
    for paths in adapter.shared:
        _check_shared(paths, frozen, names)
    frozen = jax.tree.map(jnp.asarray, frozen)  # `run` copies NumPy arrays repeatedly
    return Adapter(
        params,
        lambda params, *others: adapter.run(joined(frozen, params), *others),
        lambda params, stats: adapter.merge(joined(frozen, params), stats),
        adapter.statistics,
        lambda params, *others: adapter.update(joined(frozen, params), *others),
        adapter.shared,
    )


def _check_shared(paths: Sequence[Path], frozen: dict, names: Sequence[str]) -> None:
    """Check that no name selects a shared parameter by a path that `params` lacks."""
    for stored, other in itertools.permutations(paths, 2):
        if (tree := at(frozen, stored)) is None:
            continue
        for key in reversed(other):
            tree = {key: tree}
        if _divided(tree, names)[1]:
            a, b = ("/".join(map(str, path)) for path in (other, stored))
            raise ValueError(
                f"`{a}` is shared with `{b}`, which would stay frozen. To train both, "
                f"name `{b}`. To train neither, let no name match `{a}`."
            )
