"""A y for each node. Only x, a few numbers and hypergradients travel."""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax import nodes
from dbojax._helpers import _precision, _trees
from dbojax._runner.batches import replicated_like
from dbojax._solver._lower import Accuracy, Settings
from dbojax._solver._node import Node, Vector
from dbojax._solver._questions import Nodes, Question, flat, held, in_turn
from dbojax._tracing import cache as programs
from dbojax.base import Batch, Problem, Tree, by_level
from dbojax.hypergradients import _local
from dbojax.hypergradients._local import Report
from dbojax.nodes._padded import unweighted


class PersonalLower(NamedTuple):
    """State of the nodes' own solves at one x, with the interface of `Lower`.

    y, z and the scale have a row for each node, which stays on that node's device.
    """

    x: Vector
    y: Vector
    z: Vector
    scale: Vector
    accuracy: Accuracy
    phase: str = "solve"  # or how the solves ended
    value: float = math.nan
    seen: float = math.nan
    first: float = math.nan
    error: float = math.inf
    magnitude: float = 0.0
    curvature: float = 1.0
    residual: float = 0.0
    evidence: float = 0.0

    @property
    def running(self) -> bool:
        """True if there is a next question."""
        return self.phase == "solve"

    def rounding(self, eps: float) -> float:
        """Return the error of F that is due to rounding f and y."""
        return 4 * eps * self.magnitude

    def restart(self, x: Vector, y: Vector, accuracy: Accuracy) -> PersonalLower:
        """Begin other solves, with the preconditioners of the last ones."""
        return PersonalLower(x, y, self.z, self.scale, accuracy)

    def question(self, settings: Settings) -> Question:
        """Return the only question of these solves."""
        del settings
        wanted = np.array(self.accuracy, self.y.dtype)
        return Question("solve", self.x, self.y, (self.scale,), (wanted,))

    def advance(self, settings: Settings, answer: Any) -> PersonalLower:
        """Return the state after the answer to its question."""
        del settings
        report, (y, z, scale) = answer
        report = report._replace(phase=_local.PHASES[int(report.phase)])
        return self._replace(y=y, z=z, scale=scale, **report._asdict())

    def least_curvature(self, settings: Settings, ask: Callable) -> float:
        """Return the smallest Rayleigh quotient of S H S that any node finds."""
        del settings
        return ask(Question("curvature", self.x, self.y, (self.scale,)))


def init(x: Vector, y: Vector, accuracy: Accuracy) -> PersonalLower:
    """Begin the first solves."""
    return PersonalLower(x, y, 0 * y, 0 * y + 1, accuracy)


def own_data(data: Tree) -> Tree:
    """Return the data without the nodes' weights at the lower level."""
    upper, lower = by_level(data)
    own = unweighted(lower)
    return data if own is lower else Batch(upper, own)


class PersonalNodes(Nodes):
    """Stacked nodes that each keep their own y."""

    def __init__(self, node: Node, data: Tree):
        super().__init__(node, data)
        self.programs |= {
            name: programs.jit(_precision.highest(functools.partial(answer, node)))
            for name, answer in _ANSWERS.items()
        }

    def initial(self) -> Vector:
        """Return y0, once for each node."""
        row = np.asarray(flat(self.node.y), self.dtypes[1])
        return self._placed(np.broadcast_to(row, (self.count, row.size)))

    def vector(self, y: Tree) -> Vector:
        """Return a stacked y as a matrix."""
        return self._placed(programs.jit(jax.vmap(_trees.ravel))(y))

    def tree(self, y: Vector) -> Tree:
        """Undo `vector`."""
        return programs.jit(jax.vmap(lambda row: _trees.unravel(row, self.node.y)))(y)

    def answered(self, question: Question, last: Question | None) -> tuple:
        """Return the answer, and the bytes from and to one node."""
        del last  # every other question follows a solve at the same x
        x, *own = self.message(question)
        message = x, *question.options
        sent, kept = self.programs[question.name]((self.data, *own), message)
        answer, up = jax.tree.map(held, sent), _trees.nbytes(sent)
        return ((answer, kept), up, _trees.nbytes(message)) if kept else (answer, up, 0)

    def _placed(self, rows: Vector) -> Vector:
        placement: Any = replicated_like(self.data)
        return nodes.place(rows, placement.mesh) if placement else jax.device_put(rows)


def _solve(node: Node, own: tuple, message: tuple) -> tuple[Report, tuple]:
    solve = functools.partial(_local.solve, Problem(node.f, node.g))
    reports, kept = in_turn(solve, own, message)
    failed, flattest = reports.phase.argmax(), reports.curvature.argmin()
    report = jax.tree.map(lambda a: a.mean(), reports)._replace(
        curvature=reports.curvature[flattest],
        residual=reports.residual[flattest],
        phase=reports.phase[failed],
        evidence=reports.evidence[failed],
    )
    return report, kept


def _hypergradient(node: Node, own: tuple, message: tuple) -> tuple[jax.Array, tuple]:
    def of_one(batch, y, z, x):
        return node.hypergradient(batch, x, y, z)

    return nodes.node_mean(in_turn(of_one, own, message)), ()


def _curvature(node: Node, own: tuple, message: tuple) -> tuple[jax.Array, tuple]:
    return in_turn(functools.partial(_local.curvature, node.g), own, message).min(), ()


_ANSWERS = {"solve": _solve, "hypergradient": _hypergradient, "curvature": _curvature}
