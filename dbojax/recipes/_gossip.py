"""The channel of the recipes for a graph."""

import numpy as np

from dbojax import channels, compressors, mixing
from dbojax._helpers import _check
from dbojax.base import Channel, Compressor

Graph = np.ndarray | mixing.Mix


def gossip(graph: Graph, compressor: Compressor | None, gamma: float) -> Channel:
    """Return CHOCO gossip with a compressor, and exact gossip without one."""
    if compressor is None:
        return channels.exact(mixing.of_graph(graph))
    _check.kind(compressor, Compressor, "compressor", "dbo.compressors.blockwise()")
    contraction = compressor if compressor.delta else compressors.scaled(compressor)
    return channels.choco(mixing.of_graph(graph), contraction, gamma)
