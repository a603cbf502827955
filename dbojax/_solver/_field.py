"""The nodes of an equilibrium, which answer as if g were |r|² / 2 of the mean field r.

Its Hessian is taken as J'J, for the Jacobian J of r, so each step of y is Newton's for
r = 0. The solver's z then solves J'J z = ∇f, and J z is the z of the hypergradient.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _trees
from dbojax._joined import _derivatives
from dbojax._solver import _lower, _messages
from dbojax._solver._lbfgs import dot
from dbojax._solver._node import Node, Values, Vector, matrix
from dbojax._solver._questions import QUESTIONS, Nodes, Question, held
from dbojax.base import Equilibrium, Traffic, Tree, by_level
from dbojax.hypergradients import _roots

_PROBES = 8  # combinations of the rows of J, which estimate the norms of its columns
_ROOT = 1e-3  # largest entry of r at a root, relative to its terms in y
_ROUNDINGS = 2  # an entry of r within this many rounding errors of its terms is zero
# Questions without a round of `images`. For "adjoint", the server has computed J z.
_DIRECT = {"adjoint": "hypergradient", "both": "both"}


class FieldNode(Node):
    """The answers of one node. Its `products` are those of its J transposed."""

    @property
    def lower(self) -> Callable:
        """The field, on flat vectors."""
        return Equilibrium(self.r)

    def r(self, x: Vector, y: Vector, batch: Tree) -> jax.Array:
        """Return the field."""
        x, y = _trees.unravel(x, self.x), _trees.unravel(y, self.y)
        field = _derivatives.field_of(self.problem.lower)
        return _trees.ravel(field(x, y, by_level(batch)[1]))

    def g(self, x: Vector, y: Vector, batch: Tree) -> jax.Array:
        """Return a number that stands for the field in digests and in diagnostics."""
        return jnp.asarray(_derivatives.slope(self.lower, x, y, batch))

    def values(self, batch: Tree, x: Vector, y: Vector, scale: Vector = None) -> Values:
        """Return the size of the terms of r as ``g``, r as ``g_y``, and J.

        Given a scale, a few combinations of its rows replace J.
        """
        f, f_y = jax.value_and_grad(self.f, 1)(x, y, batch)
        r, pull = jax.vjp(lambda x, y: self.r(x, y, batch), x, y)
        moves = tuple(v * jnp.cos(jnp.arange(v.size, dtype=v.dtype)) for v in (x, y))
        terms = abs(r) + jnp.nan_to_num(abs(jax.vjp(pull, r)[1](moves)[0]), posinf=0)
        if scale is None:
            rows = matrix(lambda v: pull(v)[1], y, pull)
        else:  # nearly signs, but equal entries of a column cannot cancel
            noise = jax.random.normal(jax.random.key(0), (_PROBES, y.size), y.dtype)
            rows = tuple(jax.vmap(pull)(jnp.cbrt(noise))[1])
        return Values(f, terms, f_y, r, rows)

    def images(self, batch: Tree, x: Vector, y: Vector, *vectors: Vector) -> tuple:
        """Return the products of J with some vectors, without forward mode."""
        return jax.vjp(lambda *v: self.products(batch, x, y, *v), *vectors)[1](vectors)

    def both(self, batch: Tree, x: Vector, y: Vector, v: Vector) -> tuple:
        """Return the products of a vector with J and with its transpose."""
        return *self.images(batch, x, y, v), *self.products(batch, x, y, v)


class FieldNodes(Nodes):
    """Stacked nodes whose lower level is an equilibrium."""

    questions = *QUESTIONS, "images", "both"

    def ask(
        self, question: Question, last: Question | None = None
    ) -> tuple[Any, Traffic]:
        """Return the answer after one round with all of J, or after two by products."""
        name, x, y, vectors, _ = question
        if name in _DIRECT:
            return super().ask(question._replace(name=_DIRECT[name]), last)
        if name != "values":
            images, first = super().ask(Question("images", x, y, vectors), last)
            answer, second = super().ask(Question(name, x, y, images), question)
            return answer, first + second
        (f, terms, f_y, r, rows), sent = super().ask(question, last)
        # Unlike g, |r|² does not show how large the terms are that cancel at a root.
        r = r * ~(abs(r) < _ROUNDINGS * _trees.eps(self.node[1:]) * terms)
        if vectors:  # for a scale S, the diagonal of S J'J S stands for its row norms
            (g_y,), more = super().ask(Question("products", x, y, (r,)), question)
            curvature = sum((vectors[0] * row) ** 2 for row in rows) / _PROBES
            return Values(f, dot(r, r) / 2, f_y, g_y, curvature), sent + more
        both = np.vstack([rows, r])
        return Values(f, dot(r, r) / 2, f_y, r @ both[:-1], both), sent


def flaw(end: Any, settings: _lower.Settings, ask: Callable) -> str:
    """Say why the root of a finished solve does not give F and its gradient, if so.

    The answer is `_roots.NOT_EXAMINED` if only its stability is in doubt.
    """
    is_whole = settings.hessian or end.y.size <= _roots.SMALL
    if is_whole:
        both, size = ask(Question("values", end.x, end.y)).curvature, abs(end.y)
        # In the norm of r, entries with large units hide the others.
        if (abs(both[-1]) > _ROOT * abs(both[:-1]) @ (size + size.mean())).any():
            return _messages.NO_ROOT
        if found := _roots.flaw(both[:-1], settings.eps):
            return found
    # Products have the rounding errors of J'J, which the residual does not show.
    if not (end.residual <= _lower.RESIDUAL and end.curvature > 10 * settings.eps):
        return _messages.SINGULAR_FIELD
    if is_whole:
        return ""
    return _roots.flaw_by_products(
        lambda v: ask(Question("both", end.x, end.y, (held(v),))),
        end.y.size,
        settings.eps,
    )
