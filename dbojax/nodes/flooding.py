"""All-gather along the links of a graph: nodes forward each other's messages."""

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _graphs
from dbojax.base import Traffic, Tree
from dbojax.nodes import routes

_MOST_NODES = 4096  # the plan has an entry for each pair of nodes


class Flooding:
    """A plan by which each node receives each message once, over a shortest path.

    Of several neighbors that could forward a message, the one whose link has carried
    the fewest messages does.

    Args:
        links: adjacency matrix; node i receives from node j if entry (i, j) is set.
    """

    def __init__(self, links: _graphs.Csr):
        self.links, self.n = links, links.shape[0]
        _check.that(
            self.n <= _MOST_NODES,
            f"`graph` may have at most {_MOST_NODES} nodes, got {self.n}. Use gossip.",
        )
        _graphs.check_connected(links, "`graph` must be connected")
        # Entries (origin, node): when and from whom the node gets the origin's message.
        hops = _graphs.hops(links.T)
        self.hops, self.senders = hops.astype(np.int32), np.zeros(hops.shape, np.int32)
        receivers, senders = links.nonzero()
        loads = np.zeros(len(senders), int)
        for origin, row in enumerate(self.hops):
            usable = np.flatnonzero(row[receivers] == row[senders] + 1)
            usable = usable[np.argsort(loads[usable], kind="stable")]
            chosen = usable[np.unique(receivers[usable], return_index=True)[1]]
            self.senders[origin, receivers[chosen]] = senders[chosen]
            loads[chosen] += 1
        self.busiest = int(loads.max(initial=0))  # messages on one directed link

    def traffic(self, size: int) -> Traffic:
        """Count ``size`` bytes from each node; ``message`` is the busiest link's."""
        total = self.n * (self.n - 1) * size
        return Traffic(self.busiest * size, total, int(self.hops.max()))

    def check(self, n: int) -> None:
        """Check that stacked values have one row per node of the graph."""
        _check.that(
            n == self.n,
            f"The values have {n} nodes on axis 0, but `graph` has {self.n}. Use "
            f"`dbo.replicate(value, {self.n})`.",
        )

    def gather(self, tree: Tree, axis: str) -> Tree:
        """Return the rows of all nodes, inside `shard_map` over ``axis``.

        Two devices exchange rows only if the graph links two of their nodes.
        """
        devices = jax.lax.axis_size(axis)
        if devices == 1 or not jax.tree.leaves(tree):
            return tree
        plan = self
        if devices < self.n:
            ends = np.array(self.links.nonzero()) // (self.n // devices)
            plan = Flooding(_graphs.links(devices, *ends))
        tables, places = plan._tables()
        arrivals = [jax.tree.map(lambda leaf: leaf[None], tree)]
        for table in tables:
            arrivals.append(routes.take(table, arrivals[-1], axis))
        order = jnp.asarray(places)[jax.lax.axis_index(axis)]
        return jax.tree.map(
            lambda *parts: jnp.concatenate(jnp.concatenate(parts)[order]), *arrivals
        )

    def _tables(self) -> tuple[list[np.ndarray], np.ndarray]:
        """Return a table for each hop, and where each message ends up at each node.

        The messages that arrive in one hop fill the same number of slots at each node.
        A table has, for each slot, the slot of the previous hop that it copies. The
        places, (node, origin), count a node's slots of all hops.
        """
        slots, places = np.zeros_like(self.hops), np.zeros_like(self.hops)
        tables, width, filled = [], 1, 1
        for hop in range(1, self.hops.max() + 1):
            arrives = self.hops == hop
            origins, receivers = np.nonzero(arrives)
            slots[arrives] = (np.cumsum(arrives, axis=0) - 1)[arrives]
            places[arrives] = filled + slots[arrives]
            # An unused slot copies one of the node's own, which costs no message.
            own = width * np.arange(self.n)[:, None]
            table = own.repeat(arrives.sum(axis=0).max(), axis=1)
            senders = self.senders[arrives]
            table[receivers, slots[arrives]] = width * senders + slots[origins, senders]
            tables.append(table.reshape(-1))
            width = table.shape[1]
            filled += width
        return tables, places.T
