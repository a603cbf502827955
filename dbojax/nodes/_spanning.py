"""Sums up a spanning tree of a graph, and the root's answer down again."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _trees
from dbojax.base import Payload, Tree
from dbojax.nodes import axis
from dbojax.nodes.flooding import Flooding


@dataclasses.dataclass(frozen=True)
class Sweep:  # a leaf in the content of joined parcels
    """One variable's way to the root and back; the functions are those of one node."""

    state: Tree  # stacked
    zeros: Tree  # stacked, like a decoded message
    # (state, the sum of the children's decoded messages) -> (message, state)
    send: Callable[[Tree, Tree], tuple[Payload, Tree]]
    answer: Callable[[Tree, Tree], tuple[Payload, Tree]]  # the same at the root
    read: Callable[[Payload], Tree]  # decodes a message of `send`


class SpanningTree:
    """The shortest paths from a center of a graph, as a route of `_staging`."""

    def __init__(self, paths: Flooding):
        _check.that(
            not (paths.links != paths.links.T).sum(),
            "`graph` must be undirected, because the answer returns along each edge. "
            "For a directed graph, use gossip or `dbo.channels.relay`.",
        )
        self.n, self.check = paths.n, paths.check
        self.root = int(paths.hops.max(1).argmin())
        self.parents, depths = paths.senders[self.root], paths.hops[self.root]
        # The nodes at each depth, without the root; the deepest come first.
        self.levels = [np.flatnonzero(depths == k) for k in range(depths.max(), 0, -1)]

    def __call__(self, content: Any) -> Any:
        """Replace each `Sweep` by the root's message in all rows, and its new state."""
        sweeps, structure = jax.tree.flatten(content)
        at_devices = axis.on_blocks(functools.partial(self._at_device, sweeps))
        results = at_devices([s.state for s in sweeps], [s.zeros for s in sweeps])
        return structure.unflatten(zip(*results, strict=True))

    def _at_device(self, sweeps: list[Sweep], states: list, sums: list) -> tuple:
        block = len(jax.tree.leaves(sums)[0])
        device = axis.own(np.arange(self.n) // block, sums)[0]

        def sent(functions: list[Callable], states: list, sums: list, rows: jax.Array):
            """Call some nodes of the device; the row ``block`` stands for none."""
            own = jax.tree.map(
                lambda a: a[jnp.minimum(rows, block - 1)], (states, sums)
            )
            messages, new = zip(
                *map(_trees.by_row, functions, *own, strict=True), strict=True
            )
            return messages, jax.tree.map(
                lambda a, b: a.at[rows].set(b, mode="drop"), states, list(new)
            )

        def climb(carry: tuple[list, list], level: tuple) -> tuple[tuple, None]:
            number, senders, receivers = level
            messages, states = sent([s.send for s in sweeps], *carry, senders[device])
            if block < self.n:
                routes = [functools.partial(axis.exchange, table) for table in tables]
                messages = jax.lax.switch(number, routes, messages)
            decoded = list(
                map(_trees.by_row, (s.read for s in sweeps), messages, strict=True)
            )
            sums = jax.tree.map(
                lambda a, b: a.at[receivers[device]].add(b, mode="drop"),
                carry[1],
                decoded,
            )
            return (states, sums), None

        if self.levels:  # a loop compiles the compressors once for all levels
            senders, receivers, tables = self._upward(block)
            levels = np.arange(len(tables)), senders, receivers
            (states, sums), _ = jax.lax.scan(climb, (states, sums), levels)
        root = jnp.where(device == self.root // block, self.root % block, block)
        answers, states = sent([s.answer for s in sweeps], states, sums, root[None])
        for table in self._downward(block):
            answers = axis.exchange(table, answers)
        return axis.repeated(sums, value=_trees.first(answers)), states

    def _upward(self, block: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Plan the levels for devices with ``block`` nodes, and equally many slots.

        Returns:
            The rows that send and those that receive, (levels, devices, slots), and
            for each level the sending slot of each receiving one.
        """
        devices = self.n // block

        def slots(levels: list[np.ndarray]) -> tuple[np.ndarray, list[np.ndarray]]:
            width = max(np.bincount(level // block).max() for level in levels)
            rows, places = np.full((len(levels), devices * width), block), []
            for own, level in zip(rows, levels, strict=True):
                owner = level // block
                places.append(
                    owner * width + np.tril(owner[:, None] == owner, -1).sum(1)
                )
                own[places[-1]] = level % block
            return rows.reshape(len(levels), devices, width), places

        senders, sources = slots(self.levels)
        receivers, targets = slots([self.parents[level] for level in self.levels])
        # An unused slot copies one of its own device, which costs no message.
        unused = (senders.shape[2] * np.arange(devices)).repeat(receivers.shape[2])
        tables = np.tile(unused, (len(self.levels), 1))
        for table, source, target in zip(tables, sources, targets, strict=True):
            table[target] = source
        return senders, receivers, tables

    def _downward(self, block: int) -> list[np.ndarray]:
        """Return the device from which each device copies the answer, hop by hop."""
        devices = np.arange(self.n // block)
        informed, tables = devices == self.root // block, []
        for level in reversed(self.levels):
            if len(first := level[~informed[level // block]]):
                tables.append(devices.copy())
                tables[-1][first // block] = self.parents[first] // block
                informed[first // block] = True
        return tables
