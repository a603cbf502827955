"""Functions on stacked values, whose axis 0 is the node axis.

To write a channel, apply functions of one node with :func:`vmap`, and draw random
numbers with one key per node from :func:`keys`.
"""

# The package itself also uses the names that `__all__` leaves out.
# ruff: noqa: F401
from dbojax._helpers._trees import threefry
from dbojax.nodes._means import mean
from dbojax.nodes.axis import (
    along,
    common,
    count,
    exchange,
    gather,
    keys,
    mesh_of,
    node_mean,
    on_blocks,
    one,
    own,
    present,
    scale,
    transpose,
    vmap,
    without_absent,
    zeros,
)
from dbojax.nodes.placing import (
    consensus_error,
    load,
    mesh,
    participation,
    place,
    replicate,
    start,
    unload,
)

__all__ = [
    "count",
    "gather",
    "keys",
    "one",
    "own",
    "present",
    "scale",
    "vmap",
    "without_absent",
    "zeros",
]
