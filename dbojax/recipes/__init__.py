"""Further published methods, each composed of public components.

A recipe takes the objectives of one node, and returns an :class:`~dbojax.Algorithm`.
``dbojax bench --methods`` takes its name. These arguments are common:

- ``upper_step``, ``lower_step``: the step size of x, and that of y and z. A schedule
  counts the method's steps, not their inner rounds.
- ``graph``: an adjacency matrix, which gets Metropolis weights, a mixing matrix, or a
  :class:`~dbojax.Mix`. Recipes without it use a server.
- ``compressor``: by default, messages are dense. A bilevel recipe compresses by CHOCO
  gossip on a graph, and by EF21 with a server.
- ``gamma``: the consensus step of compressed gossip, in (0, 1].

:func:`dbojax.cite` prints a recipe's paper, and what it was checked against. If that is
code or pseudocode, a test compares the recipe with a NumPy loop of those updates.
"""

from dbojax.recipes._graph import (
    dm_hsgd,
    dsgda_gt,
    lead_penalty,
    lead_soba,
    sldbo,
    sun_dsbo,
    vrdbo,
)
from dbojax.recipes._one_level import (
    beer,
    choco_sgd,
    dasha,
    deepsqueeze,
    econtrol,
    ef21_p,
    lead,
    motef,
)
from dbojax.recipes._personal import diamond, duet, interact, lopa
from dbojax.recipes._server import amigo, f2sa, memfbo, srba, stocbio

__all__ = [
    "amigo",
    "beer",
    "choco_sgd",
    "dasha",
    "deepsqueeze",
    "diamond",
    "dm_hsgd",
    "dsgda_gt",
    "duet",
    "econtrol",
    "ef21_p",
    "f2sa",
    "interact",
    "lead",
    "lead_penalty",
    "lead_soba",
    "lopa",
    "memfbo",
    "motef",
    "sldbo",
    "srba",
    "stocbio",
    "sun_dsbo",
    "vrdbo",
]
