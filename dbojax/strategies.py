r"""Strategies: local steps and exchanges that update one variable at all nodes.

In the formulas, row i of V is the variable at node i, and row i of D is its direction
there, e.g. a gradient. W V is the result of one exchange over a channel. The local step
:math:`-\alpha D` stands for any optax transform, e.g. ``optax.sgd(alpha)``, which each
node applies to its own row.

Adam, clipping and other nonlinear transforms lead to a wrong point if they get a node's
own direction, as in diffusion. Give them to :func:`gradient_tracking` or
:func:`allreduce`. For such pairings, ``init`` gives a :class:`~dbojax.BiasWarning`.
"""

from dbojax._strategies.diffusion import (
    diffusion_atc,
    diffusion_cta,
    exact_diffusion,
    extra,
    nids,
)
from dbojax._strategies.fixed import fixed
from dbojax._strategies.server import allreduce
from dbojax._strategies.tracking import (
    gradient_push,
    gradient_tracking,
    gradient_tracking_atc,
)
from dbojax._strategies.wrappers import moving_average, projected

__all__ = [
    "allreduce",
    "diffusion_atc",
    "diffusion_cta",
    "exact_diffusion",
    "extra",
    "fixed",
    "gradient_push",
    "gradient_tracking",
    "gradient_tracking_atc",
    "moving_average",
    "nids",
    "projected",
]
