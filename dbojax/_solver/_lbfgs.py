"""The L-BFGS approximation of an inverse Hessian, for x and as a preconditioner."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from dbojax._solver._node import Vector

Pair = tuple[Vector, Vector]  # a step s, and the change t of the gradient


def inner(a: Vector, b: Vector) -> Any:
    """Return the inner product; elementwise, since a TPU would round a ``matmul``."""
    return (a * b).sum()


def dot(a: Vector, b: Vector) -> float:
    """Return the inner product on the host, which waits for the device."""
    return float(inner(a, b))


def norm(a: Vector) -> float:
    """Return the Euclidean norm."""
    return dot(a, a) ** 0.5


class Pairs(NamedTuple):
    """The latest curvature pairs, in a tree whose structure does not change."""

    slots: tuple[Pair, ...]  # oldest first
    used: int = 0

    def latest(self, count: int | None = None) -> tuple[Pair, ...]:
        """Return all pairs, or at most ``count``."""
        count = self.used if count is None else min(count, self.used)
        return self.slots[len(self.slots) - count :]

    def add(self, s: Vector, t: Vector) -> Pairs:
        """Add a pair, in place of the oldest one."""
        return Pairs((*self.slots[1:], (s, t)), min(self.used + 1, len(self.slots)))


def normalized(s: Vector, t: Vector) -> Pair:
    """Scale a pair of positive curvature so that s · t = 1."""
    root = inner(s, t) ** 0.5
    return s / root, t / root


def inverse(pairs: Sequence[Pair], diagonal: Vector, v: Vector) -> Vector:
    """Multiply v by the inverse Hessian: the two-loop recursion on normalized pairs."""
    factors = []
    for s, t in reversed(pairs):
        factors.append(inner(s, v))
        v = v - factors[-1] * t
    v = diagonal * v
    for (s, t), factor in zip(pairs, reversed(factors), strict=True):
        v = v + (factor - inner(t, v)) * s
    return v
