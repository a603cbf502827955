"""The step-size rules of the releases, whose stored ends a resumed run must reach."""

import contextlib
from unittest import mock

import jax.numpy as jnp
import numpy as np

from dbojax import _joined
from dbojax._systems.c2dfb import ahead
from dbojax._systems.soba import server
from dbojax._systems.step_sizes import automatic, options, penalized, upper
from dbojax.compressors import blockwise
from dbojax.strategies import gradient_tracking


def released_constants(**changes):
    """Build the "+" forms with the constants of x that 1e78e63b had."""
    changes |= {"lag_f": np.inf, "patience": 1e30}
    names = "SERVER", "GRAPH", "PENALIZED"
    own = {name: getattr(upper, name)._replace(**changes) for name in names}
    own |= dict.fromkeys(["BRISK", "LOCAL", "FIELD"], own["SERVER"])
    return mock.patch.multiple(upper, **own)


@contextlib.contextmanager
def released_rule():
    """Build the "+" forms with the rule with which the releases recorded them."""
    names = "SERVER", "GRAPH"
    of_y = {name: getattr(automatic, name)._replace(lead=1) for name in names}
    with released_constants(brake=1), mock.patch.multiple(automatic, **of_y):
        yield


@contextlib.contextmanager
def released_networks():
    """Give `lower_step` and local steps the trackers and messages of 902eaf66."""
    with (
        mock.patch.object(ahead, "tracking", lambda *own: gradient_tracking(*own[:3])),
        mock.patch.object(
            options, "keeping_zeros", return_value=blockwise(rotate=False)
        ),
        mock.patch.object(server, "DECAY", 1.0),
    ):
        yield


def released_denominator(state, c):
    """Return `Upper.denominator`, but 1 for a leaf that has not been heard."""

    def of_leaf(square):
        root = jnp.sqrt(square)
        root += c.floor * jnp.sqrt(square.mean())
        return jnp.where(root > 0, root, 1)

    return _joined.map_leaves(of_leaf, state.square)


def released_residual():
    """Let local steps on a graph count a correction as a residual of the penalty."""
    received = penalized.Penalized.received

    def with_residual(rule, numbers, is_mean):
        found = received(rule, numbers, is_mean)
        return found._replace(values=found.values._replace(y=numbers.values.y))

    return mock.patch.object(penalized.Penalized, "received", with_residual)
