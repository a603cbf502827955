"""The benchmark's entries of `dbojax.recipes` with a personal y."""

import optax

import dbojax as dbo
from dbojax.bench import METHODS, Setting
from dbojax.recipes._personal import _moves

lopa = METHODS["lopa"]
interact = METHODS["interact"]
diamond = METHODS["diamond"]
duet = METHODS["duet"]


def moves(
    s: Setting, decay: optax.Schedule = lambda t: 1.0
) -> tuple[dbo.Strategy, dbo.Strategy]:
    """Return gradient tracking for x, and descent without messages for y."""
    of_x, of_y = map(optax.sgd, s.step_sizes.values())
    return _moves(s.channel, of_x, of_y, decay)
