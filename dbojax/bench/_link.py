"""The estimated seconds of a run on a link with a bandwidth and a latency."""

import math
import re
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _check
from dbojax.base import Traffic
from dbojax.channels.relay import flooding
from dbojax.mixing import Mix
from dbojax.nodes._spanning import SpanningTree

_NUMBER = r"(\d+\.?\d*(?:e-?\d+)?|\.\d+)\s*"
_BANDWIDTH = re.compile(_NUMBER + r"([kKmMgG]?)((?i:bit)(?:/s)?|bps|b/s|B/s)")
_LATENCY = re.compile(_NUMBER + r"(s|ms|us|µs)")
_FACTORS = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9}
_SECONDS = {"s": 1, "ms": 1e-3, "us": 1e-6, "µs": 1e-6}


class Link(NamedTuple):
    """A link that all nodes share, or one that each of them has."""

    bandwidth: float  # bits per second
    latency: float  # seconds in one direction
    each: bool = False  # each node has such a link, and a computer of its own

    def seconds(
        self,
        computing: Any,
        megabytes: Any,
        rounds: Any,
        nodes: int,
        share: float | None = None,
    ) -> Any:
        """Add up the computation and the bytes of all nodes, and their waiting.

        A round takes a round trip, since a sender waits until its receiver is ready.
        With ``each``, all wait for the busiest link. It carries ``share`` of the bytes,
        by default as much as any other.
        """
        if self.each:
            computing = computing / nodes
            megabytes = megabytes * (1 / nodes if share is None else share)
        return computing + 8e6 * megabytes / self.bandwidth + 2 * self.latency * rounds

    def __str__(self) -> str:
        whose = "for each node" if self.each else "shared"
        return f"{self.bandwidth / 1e6:g} Mbit/s {whose}, {1e3 * self.latency:g} ms"


def server_share(traffic: Traffic) -> float | None:
    """Return the largest worker's share of the bytes; it sends, and then receives."""
    return (traffic.message + traffic.down) / traffic.total if traffic.down else None


def gossip_share(mix: Mix) -> float | None:
    """Return the share of the node with the most neighbors.

    A node sends and receives at the same time. Of several graphs in turn, `Traffic`
    counts their mean number of links in every exchange.
    """
    used = np.asarray(mix.weights)[:, :, 1:] != 0
    if not (links := used.sum((1, 2)).mean()):
        return None
    sent = [np.bincount(mix.neighbours[:, 1:][own], minlength=1).max() for own in used]
    return float(np.maximum(sent, used.sum(2).max(1)).mean() / links)


def tree_share(mix: Mix) -> float | None:
    """Return the share of the node with the most edges of the spanning tree.

    An edge carries a sum, and then the answer.
    """
    tree = SpanningTree(flooding(mix))
    if not tree.levels:
        return None
    children = np.concatenate(tree.levels)
    degrees = np.bincount([*children, *tree.parents[children]])
    return float(degrees.max() / len(children))


def parsed(text: str) -> Link:
    """Read ``BANDWIDTH[,LATENCY][,each]``."""
    first, *rest = (part.strip() for part in str(text).split(","))
    each = rest[-1:] == ["each"]
    latency, *rest = rest[: len(rest) - each] or ["0s"]
    rate, delay = _BANDWIDTH.fullmatch(first), _LATENCY.fullmatch(latency)
    if rest or not (rate and delay):
        raise ValueError(
            "`link` needs a bandwidth and a latency with their units, e.g. "
            "`10mbit,20ms`, or `1gbit,0.5ms,each` if each node has its own link; got "
            f"{text!r}."
        )
    bits = float(rate[1]) * _FACTORS[rate[2].lower()] * (8 if rate[3] == "B/s" else 1)
    seconds = float(delay[1]) * _SECONDS[delay[2]]
    _check.that(
        0 < bits < math.inf and seconds < math.inf,
        f"`link` needs a positive bandwidth and finite numbers, got {text!r}.",
    )
    return Link(bits, seconds, each)
