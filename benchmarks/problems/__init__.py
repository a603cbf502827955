"""Bilevel problems from outside the project, and an exact referee.

    case = problems.load("tv_weight")  # upper, lower, x0, y0, data, batch_size, ...
    problems.Referee(case).score(x, y)  # {"closed": fraction of the gap, "F": ..., ...}

The problems and the referee import nothing from dbojax, and download nothing. A source
gives the form of a problem; sizes, data and the split over nodes are ours. "textbook"
marks a standard form that was written from memory.
"""

import numpy as np

from benchmarks.problems import development, held_out, later, realistic
from benchmarks.problems.case import Case
from benchmarks.problems.referee import Referee

__all__ = ["DEVELOPMENT", "HELD_OUT", "LATER", "REALISTIC", "Case", "Referee", "load"]

DEVELOPMENT = tuple(development.REFERENCE)  # the defaults were chosen on these
HELD_OUT = tuple(held_out.REFERENCE)
LATER = tuple(later.REFERENCE)
REALISTIC = tuple(realistic.REFERENCE)


def load(name, seed=0):
    """Return a problem. Seeds other than 0 draw other data, and have no reference."""
    modules = development, held_out, later, realistic
    module = next(m for m in modules if name in m.REFERENCE)
    build, reference = getattr(module, name), None if seed else module.REFERENCE[name]
    case = build(np.random.default_rng(seed))
    return case._replace(name=name, source=build.__doc__, reference=reference)
