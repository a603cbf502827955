"""The benchmark's entries of `dbojax.recipes` for a server."""

import optax

import dbojax as dbo
from dbojax.bench import METHODS, Setting

amigo = METHODS["amigo"]
stocbio = METHODS["stocbio"]
f2sa = METHODS["f2sa"]
srba = METHODS["srba"]
memfbo = METHODS["memfbo"]


def moves(s: Setting) -> list[dbo.Strategy]:
    """Return the strategies of x and of y. A compressor gets error feedback."""
    link = dbo.channels.ef21(s.compressor) if s.compressor else dbo.channels.server()
    return [dbo.strategies.allreduce(link, optax.sgd(a)) for a in s.step_sizes.values()]
