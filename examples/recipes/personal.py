"""The benchmark's entries of `dbojax.recipes` with a personal y."""

import optax

import dbojax as dbo
from dbojax.bench import METHODS, Setting

lopa = METHODS["lopa"]
interact = METHODS["interact"]
diamond = METHODS["diamond"]
duet = METHODS["duet"]


def moves(
    s: Setting, decay: optax.Schedule = lambda t: 1.0
) -> tuple[dbo.Strategy, dbo.Strategy]:
    """Return gradient tracking for x, and descent without messages for y."""
    of_x, of_y = (
        optax.chain(optax.sgd(size), optax.scale_by_schedule(decay))
        for size in s.step_sizes.values()
    )
    x = dbo.strategies.gradient_tracking(s.channel, of_x)
    return x, dbo.strategies.diffusion_cta(dbo.channels.local(), of_y)
