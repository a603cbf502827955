"""The questions that a server asks the nodes. Each mean of answers is one round."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax import nodes
from dbojax._helpers import _precision, _trees
from dbojax._solver._node import Node, Vector
from dbojax._tracing import cache as programs
from dbojax._tracing import fingerprint
from dbojax.base import Traffic, Tree
from dbojax.nodes import _departures, _sites

QUESTIONS = "values", "products", "hypergradient"  # methods of `Node`
_LONG = 2**16  # entries of the longest vector that the host holds


class Question(NamedTuple):
    """A method of `Node`, and its arguments."""

    name: str
    x: Vector
    y: Vector
    vectors: tuple[Vector, ...] = ()  # like y
    options: tuple[np.ndarray, ...] = ()  # of a solve that a node runs alone


def held(vector: Any) -> Vector:
    """Return a flat array or a number in the form in which the server holds it."""
    if not vector.ndim:
        return float(vector)
    return jnp.asarray(vector) if vector.size > _LONG else np.asarray(vector, float)


def flat(tree: Tree) -> Vector:
    """Return the leaves of a tree as one vector of the server."""
    if _trees.size(tree) > _LONG:
        return held(_trees.ravel(tree))
    return held(np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(tree)]))


class Absent(Exception):
    """A node has not answered in time. The argument says which, and why."""


class Remote(NamedTuple):
    """Nodes that hold their own data; it stands for these data."""

    connect: Callable[[Node], Nodes]


class Nodes:
    """Nodes whose data are stacked, on one device or on a mesh."""

    keep_state = True  # between two questions
    questions: tuple[str, ...] = QUESTIONS

    def __init__(self, node: Node, data: Tree, count: int | None = None):
        self.node, self.data, self.count = node, data, count or nodes.count(data)
        self.dtypes = [jnp.result_type(*jax.tree.leaves(v)) for v in (node.x, node.y)]
        self.programs = {
            name: programs.jit(_precision.highest(_mean_of(getattr(node, name))))
            for name in self.questions
        }
        self.programs["detachment"] = programs.jit(functools.partial(_detachment, node))

    def initial(self) -> Vector:
        """Return y0 as the solver holds it."""
        return flat(self.node.y)

    def vector(self, y: Tree) -> Vector:
        """Return the y of a result as the solver holds it."""
        return flat(y)

    def tree(self, y: Vector) -> Tree:
        """Undo `vector`."""
        return jax.device_put(_trees.unravel(y, self.node.y))

    def ask(
        self, question: Question, last: Question | None = None
    ) -> tuple[Any, Traffic]:
        """Return the mean of the nodes' answers, and the bytes of this round.

        Nodes that have kept the ``last`` question get x and y only if they changed.
        """
        with _departures.exchange(_sites.spans_all(self.data)):
            answer, up, down = self.answered(question, last)
        return answer, Traffic(up, self.count * (up + down), 1, down)

    def answered(self, question: Question, last: Question | None) -> tuple:
        """Return the answer, and the bytes from and to one node."""
        message = self.message(question)
        answer, down = self.mean(question.name, message), _trees.nbytes(message)
        if last and self.keep_state:
            pairs = zip(message[:2], self.message(last), strict=False)
            down -= sum(new.nbytes for new, old in pairs if (new == old).all())
        return jax.tree.map(held, answer), _trees.nbytes(answer), down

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

    def is_detached(self, x: Vector, y: Vector) -> bool:
        """Return whether a ``stop_gradient`` separates g's gradient from its values."""
        sent = self.message(Question("values", x, y))
        return float(self.mean("detachment", sent)) > 0

    def digest(self) -> str:
        """Return a digest of both objectives."""
        program, arrays = self.objectives
        return fingerprint.of_program(program.content, arrays)

    def problem_digest(self) -> str:
        """Return a digest of both objectives and of this process's data."""
        return fingerprint.digest(self.digest(), self.data)

    @functools.cached_property
    def objectives(self) -> tuple[programs.Program, list]:
        """The program of both objectives, and the arrays that they close over."""
        node = self.node
        sent = self.message(Question("values", flat(node.x), flat(node.y)))

        def both(data, x, y):  # checkpoints hold the digest of these equations
            of_one = jax.vmap(lambda batch: (node.f(x, y, batch), node.g(x, y, batch)))
            return nodes.node_mean(of_one(data))

        return programs.trace(both, self.data, *sent)

    def message(self, question: Question) -> list:
        """Return the arrays that each node gets."""
        x, y = self.dtypes
        others = question.y, *question.vectors
        return [question.x.astype(x), *(vector.astype(y) for vector in others)]


def _first_fault(objective, data, x, y):
    """Return whether a value or a gradient is not finite, and the first such node."""
    both = jax.value_and_grad(objective, (0, 1))
    axes = 0, 0 if y.ndim > 1 else None
    bad = jax.vmap(lambda batch, y: ~_trees.finite(both(x, y, batch)), axes)(data, y)
    return bad.any(), bad.argmax()


def _detachment(node: Node, data: Tree, x: Vector, y: Vector) -> jax.Array:
    """Return the nodes' mean; `in_turn` would fail on a mesh if it reads no data."""
    axes = 0, None, 0 if y.ndim > 1 else None
    return nodes.node_mean(jax.vmap(node.detachment, axes)(data, x, y))


def in_turn(function: Callable, own: tuple, message: tuple) -> Tree:
    """Return ``function(*own, *message)`` of each node, where ``own`` is stacked.

    The nodes of a device take turns. Under ``vmap`` their memory would add up, and all
    would loop as long as the slowest.
    """

    def at_device(own, message):
        return jax.lax.map(lambda row: function(*_trees.refitted(row), *message), own)

    return nodes.on_blocks(at_device)(own, message=message)


def _mean_of(answer: Callable) -> Callable:
    """Turn ``answer(batch, *message)`` of one node into the mean over stacked data."""

    def mean(data, *message):
        if len(message) == 2:  # only x and y: the answer may have a whole Hessian
            return nodes.node_mean(in_turn(answer, (data,), message))
        return nodes.node_mean(jax.vmap(lambda batch: answer(batch, *message))(data))

    return mean
