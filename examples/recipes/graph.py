"""The benchmark's entries of `dbojax.recipes` for a graph with a shared y."""

from collections.abc import Callable

import optax

import dbojax as dbo
from dbojax.bench import METHODS, Setting
from dbojax.recipes._graph import _step_then_mix

lead_soba = METHODS["lead_soba"]
lead_penalty = METHODS["lead_penalty"]
sldbo = METHODS["sldbo"]
dsgda_gt = METHODS["dsgda_gt"]
sun_dsbo = METHODS["sun_dsbo"]
vrdbo = METHODS["vrdbo"]

step_then_mix = _step_then_mix  # the rule of SLDBO


def moves(s: Setting, rule: Callable[..., dbo.Strategy]) -> list[dbo.Strategy]:
    """Return the strategies of x and of y, given `rule(channel, optimizer)`."""
    return [rule(s.channel, optax.sgd(size)) for size in s.step_sizes.values()]
