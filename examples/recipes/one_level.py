"""The benchmark's entries of `dbojax.recipes` for one level and minimax."""

from functools import partial

import jax
import optax

import dbojax as dbo
from dbojax.base import Tree
from dbojax.bench import METHODS, Method, Setting
from dbojax.recipes._one_level import _minimizing, _published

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
    return _minimizing(s.problem, y)


def sgd(s: Setting) -> optax.GradientTransformation:
    """Return the local step of y."""
    return optax.sgd(s.scheduled(s.lower_step))


def compressor(s: Setting) -> dbo.Compressor:
    """Return the setting's compressor, or one that keeps all entries."""
    return s.compressor or dbo.compressors.identity()


def published(s: Setting, key: jax.Array, v: Tree) -> tuple:
    """Send each node's compressed v to its neighbors; return it and its traffic."""
    return _published(key, v, s.mix, compressor(s))
