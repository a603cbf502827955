"""Communication channels: one round of messages, with exact byte counts.

Between neighbors: :func:`exact`, :func:`choco`, :func:`choco_links`. With a server:
:func:`server`, :func:`ef14`, :func:`ef21`, :func:`diana`, and :func:`smoothed` around
one of them. The same over a graph: :func:`relay`, :func:`spanning_tree`.
Without communication: :func:`local`.
"""

from dbojax.channels._tree import spanning_tree
from dbojax.channels.gossip import choco, choco_links, exact, local
from dbojax.channels.relay import relay
from dbojax.channels.server import (
    Link,
    diana,
    ef14,
    ef21,
    over_server,
    server,
    smoothed,
)

__all__ = [
    "Link",
    "choco",
    "choco_links",
    "diana",
    "ef14",
    "ef21",
    "exact",
    "local",
    "over_server",
    "relay",
    "server",
    "smoothed",
    "spanning_tree",
]
