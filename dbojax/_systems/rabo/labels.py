"""Labels: which group of units lies on each axis of an array, and in which order.

A label has one word per axis. A word names the factors of the axis in the order of a
``reshape``:

=================  ==================================================================
``_``              the axis is never cut
``hidden``         one entry for each unit of the group ``hidden``
``heads*64``       each unit fills 64 consecutive entries, e.g. an attention head
``49*channels``    all units, 49 times over, e.g. a flattened image with channels last
``3*heads*64``     both, e.g. queries, keys and values in one matrix
=================  ==================================================================
"""

import re
from typing import NamedTuple

import jax

from dbojax.base import Tree

WHOLE = "_"  # label of an axis that is never cut
_WORD = re.compile(r"(?:([1-9]\d*)\*)?([^*]+)(?:\*([1-9]\d*))?")


class Axis(NamedTuple):
    """An axis that is ``(repeats, units of the group, span)``, flattened."""

    group: str
    repeats: int | None = None  # None: not stated, so the length of the axis tells
    span: int = 1

    def __str__(self) -> str:
        before = f"{self.repeats}*" if self.repeats not in (None, 1) else ""
        return before + self.group + (f"*{self.span}" if self.span > 1 else "")


def parse(label: str) -> list[Axis]:
    """Return the axes of a label.

    Examples:
        >>> parse("_ 3*heads*64")[1]
        Axis(group='heads', repeats=3, span=64)
    """

    def axis(word: str) -> Axis:
        match = _WORD.fullmatch(word)
        if match is None:
            raise ValueError(
                f'A word of a label must be like "_", "hidden", "heads*64" or '
                f'"49*channels", got {word!r}.'
            )
        repeats, group, span = match.groups()
        return Axis(group, int(repeats) if repeats else None, int(span or 1))

    return [axis(word) for word in label.split()]


def have_known_order(labels: Tree) -> bool:
    """Return whether all kernels are labeled as ours, which are (inputs, outputs).

    ``Model.labels`` names a group ``layer:units``, and ``representation.dense`` names
    those of a leaf ``kernel`` h0, h1, and so on. Unlike a type, names survive any file.
    """

    def is_known(path: tuple, label: str) -> bool:
        is_kernel = jax.tree_util.keystr(path[-1:], simple=True) == "kernel"
        ours = r"_|.*:\d+|h\d+" if is_kernel else r"_|.*:\d+"
        axes = parse(label)
        return len(axes) < 2 or all(re.fullmatch(ours, axis.group) for axis in axes)

    return jax.tree.all(jax.tree.map_with_path(is_known, labels))


def rows_as_units(x: Tree, y: Tree) -> tuple[Tree, Tree]:
    """Label variables that are no networks: clients hold rows of each leaf."""

    def named(name: str, variable: Tree) -> Tree:
        leaves, structure = jax.tree.flatten(variable)
        axes = ([f"{name}{i}", *WHOLE * a.ndim][: a.ndim] for i, a in enumerate(leaves))
        return structure.unflatten(map(" ".join, axes))

    return named("x", x), named("y", y)
