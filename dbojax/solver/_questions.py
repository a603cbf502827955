"""The questions that a server asks the nodes. Each mean of answers is one round."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import _precision, _trees, nodes
from dbojax._tracing import cache as programs
from dbojax._tracing import fingerprint
from dbojax.base import Problem, Traffic, Tree, by_level

# A flat vector at the server: short ones in NumPy's float64, long ones on the devices.
Vector = Any

QUESTIONS = "values", "products", "hypergradient"  # methods of `Node`
_LONG = 2**16  # entries of the longest vector that the host holds
_PROBES = 8  # one for each bit of a byte


class Question(NamedTuple):
    """A method of `Node`, and its arguments. Nodes keep no state."""

    name: str
    x: Vector
    y: Vector
    vectors: tuple[Vector, ...] = ()  # like y


class Values(NamedTuple):
    """Both objectives, their gradients in y, and the curvature of g."""

    f: Any
    g: Any
    f_y: Vector
    g_y: Vector
    curvature: Vector  # upper triangle of the Hessian H, or estimates of its row norms


def held(vector: Any) -> Vector:
    """Return a flat array in the form in which the server holds it."""
    return jnp.asarray(vector) if vector.size > _LONG else np.asarray(vector, float)


def flat(tree: Tree) -> Vector:
    """Return the leaves of a tree as one vector of the server."""
    if _trees.size(tree) > _LONG:
        return held(_trees.ravel(tree))
    return held(np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(tree)]))


class Node(NamedTuple):
    """The answers of one node, as functions of its batch and of flat vectors."""

    problem: Problem
    x: Tree  # gives shapes and dtypes
    y: Tree

    def trees(self, x: Vector, y: Vector) -> tuple[Tree, Tree]:
        """Undo `flat` for both variables."""
        return jax.device_put((_trees.unravel(x, self.x), _trees.unravel(y, self.y)))

    def f(self, batch, x, y):
        """Return the upper objective."""
        x, y = _trees.unravel(x, self.x), _trees.unravel(y, self.y)
        return self.problem.upper(x, y, by_level(batch)[0])

    def g(self, batch, x, y):
        """Return the lower objective."""
        x, y = _trees.unravel(x, self.x), _trees.unravel(y, self.y)
        return self.problem.lower(x, y, by_level(batch)[1])

    def values(self, batch, x, y, scale=None) -> Values:
        """Return values with H; given a scale S, with the row norms of S H S."""
        f, f_y = jax.value_and_grad(self.f, 2)(batch, x, y)
        lower = functools.partial(jax.value_and_grad(self.g, 2), batch, x)
        (g, g_y), tangents = jax.linearize(lower, y)
        if scale is None:
            hessian = jax.vmap(tangents)(jnp.eye(y.size, dtype=y.dtype))[1]
            return Values(f, g, f_y, g_y, hessian[np.triu_indices(y.size)])
        bits = jnp.asarray(
            np.random.default_rng(0).integers(256, size=y.size, dtype="u1")
        )

        def add(norms, bit):
            probe = jnp.where(bits & bit, scale, -scale)
            return norms + abs(scale * tangents(probe)[1]) / _PROBES, None

        each = 2 ** np.arange(_PROBES, dtype="u1")
        return Values(f, g, f_y, g_y, jax.lax.scan(add, jnp.zeros_like(y), each)[0])

    def products(self, batch, x, y, *vectors):
        """Return the products of H with some vectors."""
        gradient = functools.partial(jax.grad(self.g, 2), batch, x)
        return tuple(map(jax.linearize(gradient, y)[1], vectors))

    def hypergradient(self, batch, x, y, z):
        """Return the gradient in x of f - z · ∇g."""

        def lagrangian(x):
            along = jax.jvp(functools.partial(self.g, batch, x), (y,), (z,))[1]
            return self.f(batch, x, y) - along

        return jax.grad(lagrangian)(x)


class Absent(Exception):
    """A node has not answered in time. The argument says which, and why."""


class Remote(NamedTuple):
    """Nodes that hold their own data; it stands for these data."""

    connect: Callable[[Node], Nodes]


class Nodes:
    """Nodes whose data are stacked, on one device or on a mesh."""

    def __init__(self, node: Node, data: Tree, count: int | None = None):
        self.node, self.data, self.count = node, data, count or nodes.count(data)
        self.dtypes = [jnp.result_type(*jax.tree.leaves(v)) for v in (node.x, node.y)]
        self.programs = {
            name: programs.jit(_precision.highest(_mean_of(getattr(node, name))))
            for name in QUESTIONS
        }

    def ask(self, question: Question) -> tuple[Any, Traffic]:
        """Return the mean of the nodes' answers, and the bytes of this round."""
        sent = self.message(question)
        answer = self.mean(question.name, sent)
        down, up = (sum(a.nbytes for a in jax.tree.leaves(t)) for t in (sent, answer))
        answer = jax.tree.map(lambda a: held(a) if a.ndim else float(a), answer)
        return answer, Traffic(up, self.count * (up + down), 1, down)

    def mean(self, name: str, message: list) -> Tree:
        """Return the mean answer to a message."""
        return self.programs[name](self.data, *message)

    def fault(self, x: Vector, y: Vector) -> str:
        """Name an objective and a node that are not finite at a point, if any are."""
        sent = self.message(Question("values", x, y))
        for name, objective in (("lower", self.node.g), ("upper", self.node.f)):
            find = programs.jit(functools.partial(_first_fault, objective))
            found, node = find(self.data, *sent)
            if found:
                return f"`problem.{name}` or its gradient is not finite at node {node}."
        return ""

    def digest(self) -> str:
        """Return a digest of both objectives."""
        sent = self.message(Question("values", flat(self.node.x), flat(self.node.y)))
        both = _mean_of(lambda *args: (self.node.f(*args), self.node.g(*args)))
        program, arrays = programs.trace(both, self.data, *sent)
        return fingerprint.of_program(program.content, arrays)

    def message(self, question: Question) -> list:
        """Return the arrays that each node gets."""
        x, y = self.dtypes
        others = question.y, *question.vectors
        return [question.x.astype(x), *(vector.astype(y) for vector in others)]


def _first_fault(objective, data, x, y):
    """Return whether a value or a gradient is not finite, and the first such node."""
    both = jax.value_and_grad(objective, (1, 2))
    bad = jax.vmap(lambda batch: ~_trees.finite(both(batch, x, y)))(data)
    return bad.any(), bad.argmax()


def _mean_of(answer):
    """Turn ``answer(batch, *message)`` of one node into the mean over stacked data."""

    def mean(data, *message):
        return nodes.node_mean(jax.vmap(lambda batch: answer(batch, *message))(data))

    return mean
