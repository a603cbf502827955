"""The benchmark's entries of `dbojax.recipes` for one level and minimax."""

from functools import partial

import jax
import optax

import dbojax as dbo
from dbojax import mixing, nodes, strategies
from dbojax.algorithms import Phase, compose
from dbojax.base import Tree
from dbojax.bench import METHODS, Method, Setting

choco_sgd = METHODS["choco_sgd"]
beer = METHODS["beer"]
motef = METHODS["motef"]
lead = METHODS["lead"]
deepsqueeze = METHODS["deepsqueeze"]
dasha = METHODS["dasha"]
econtrol = METHODS["econtrol"]
ef21_p = METHODS["ef21_p"]
dm_hsgd = METHODS["dm_hsgd"]

OnGraph = partial(Method, bilevel=False, compressor="top_k:0.3")
OnServer = partial(OnGraph, network="server")


def minimizing(s: Setting, y: dbo.Strategy) -> dbo.Algorithm:
    """Return the method that minimizes g with a strategy."""
    phase = Phase(x=strategies.fixed(), y=y, z=strategies.fixed())
    return compose(s.problem, dbo.oracles.soba(s.problem), phase)


def sgd(s: Setting) -> optax.GradientTransformation:
    """Return the local step of y."""
    return optax.sgd(s.scheduled(s.lower_step))


def compressor(s: Setting) -> dbo.Compressor:
    """Return the setting's compressor, or one that keeps all entries."""
    return s.compressor or dbo.compressors.identity()


def published(s: Setting, key: jax.Array, v: Tree) -> tuple:
    """Send each node's compressed v to its neighbors; return it and its traffic."""
    message = nodes.vmap(compressor(s).compress)(nodes.keys(key, v), v)
    read = partial(compressor(s).decompress, like=nodes.one(v))
    return mixing.publish(s.mix, message, read), s.mix.traffic(message)
