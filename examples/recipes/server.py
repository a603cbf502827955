"""The benchmark's entries of `dbojax.recipes` for a server."""

import optax

import dbojax as dbo
from dbojax.bench import METHODS, Setting
from dbojax.recipes._server import _moves

amigo = METHODS["amigo"]
stocbio = METHODS["stocbio"]
f2sa = METHODS["f2sa"]
srba = METHODS["srba"]
memfbo = METHODS["memfbo"]


def moves(s: Setting) -> list[dbo.Strategy]:
    """Return the strategies of x and of y. A compressor gets error feedback."""
    of_x, of_y = map(optax.sgd, s.step_sizes.values())
    return _moves(s.compressor, of_x, of_y)[:2]
