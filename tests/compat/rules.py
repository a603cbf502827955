"""The step-size rules of the releases, whose stored ends a resumed run must reach."""

import contextlib
from unittest import mock

import numpy as np

from dbojax._systems.step_sizes import automatic, upper


def released_constants(**changes):
    """Build the "+" forms with the constants of x that 1e78e63b had."""
    changes |= {"lag_f": np.inf, "patience": 1e30}
    names = "SERVER", "GRAPH", "PENALIZED"
    own = {name: getattr(upper, name)._replace(**changes) for name in names}
    return mock.patch.multiple(upper, BRISK=own["SERVER"], LOCAL=own["SERVER"], **own)


@contextlib.contextmanager
def released_rule():
    """Build the "+" forms with the rule with which the releases recorded them."""
    names = "SERVER", "GRAPH"
    of_y = {name: getattr(automatic, name)._replace(lead=1) for name in names}
    with released_constants(brake=1), mock.patch.multiple(automatic, **of_y):
        yield
