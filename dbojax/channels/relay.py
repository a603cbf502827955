"""The mean of all nodes' messages over a graph, without a server."""

import numpy as np

from dbojax import _joined, nodes
from dbojax._helpers import _check, _graphs, _printing
from dbojax._helpers._traits import declare, declared
from dbojax.base import Channel, Compressor
from dbojax.channels.server import ef14, server
from dbojax.mixing import Mix
from dbojax.nodes.axis import forwarding
from dbojax.nodes.flooding import Flooding


@_printing.as_call
def relay(
    graph: _graphs.Matrix | Mix, uplink: Compressor | Channel | None = None
) -> Channel:
    r"""Forward compressed messages over a graph until every node has their mean.

    .. math::
        c_i = C(v_i + e_i), \quad e_i \leftarrow v_i + e_i - c_i, \quad
        \hat v = \tfrac1n \textstyle\sum_i c_i

    Each node receives each message once, unchanged, over a shortest path, and computes
    what a server would. The result is therefore that of :func:`ef14`, and the channel
    can replace any channel with a server. On a mesh, only neighbors exchange messages.

    An exchange takes as many rounds as the diameter of the graph, and sends n (n - 1)
    messages. ``Traffic.message`` counts the busiest directed link, which on a ring
    carries n / 2 messages. A node that a ``mask`` leaves out still sends and forwards.
    For large graphs, or links that fail, use gossip: :func:`choco`.

    Args:
        graph: a connected graph of at most 4096 nodes, which may be directed: an
            adjacency matrix, a networkx graph, or the ``Mix`` of a fixed graph.
        uplink: a contraction, which gets error feedback; None sends everything. For
            another rule, pass a built-in channel with a server, e.g. ``ef21(...)``.

    Raises:
        ValueError: if the graph is disconnected, changes or loses messages, or if
            ``uplink`` is neither a contraction nor a channel with a server.

    Examples:
        >>> channel = relay(dbo.topology.ring(5), dbo.compressors.top_k(1))
        >>> v = 5 * jnp.eye(5, dtype=jnp.float32)
        >>> mean, _, traffic = channel.send(jax.random.key(0), v, channel.init(v))
        >>> mean[3].tolist(), traffic  # two messages of 8 bytes on each link
        ([1.0, 1.0, 1.0, 1.0, 1.0], Traffic(message=16, total=160, rounds=2, down=0))
    """
    plan = flooding(graph)
    if not isinstance(uplink, Channel):
        uplink = ef14(_check.for_feedback(uplink, "relay")) if uplink else server()
    _check.server(uplink, "relay")

    def init(known):
        _check.stacked(known, "v")
        plan.check(nodes.count(known))
        if declared(uplink.exchange).shares_state:
            return uplink.init(known)
        with forwarding(plan):  # so that the uplink takes no chunks
            return uplink.init(known)

    def exchange(key, v, state, mask=None):
        plan.check(nodes.count(v))
        _check.takes_mask(uplink, "relay")
        with forwarding(plan):
            mean, state, sent = uplink.exchange(key, v, state, mask=mask)
        return mean, state, plan.traffic(sent.message)

    declare(exchange, codecs=declared(uplink.exchange).codecs)
    # `_replace` keeps the type, by which others recognize error feedback.
    return _joined.marked(uplink._replace(init=init, exchange=exchange), uplink)


def flooding(graph: _graphs.Matrix | Mix) -> Flooding:
    """Plan the forwarding of messages over a graph, in any of its forms."""
    if not isinstance(graph, Mix):
        matrix = _graphs.csr(graph, "graph")
        return Flooding(_graphs.links(matrix.shape[0], *matrix.nonzero()))
    _check.that(
        graph.is_fixed(),
        "`graph` must be fixed, because every message must reach every node. For links "
        "that change or fail, use `dbo.channels.choco_links`.",
    )
    receivers, slots = np.nonzero(graph.weights[0])
    n = len(graph.neighbours)
    return Flooding(_graphs.links(n, receivers, graph.neighbours[receivers, slots]))
