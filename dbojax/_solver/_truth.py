"""Measure F and its gradient at a method's x, by the lower solver of `minimize`."""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax._helpers import _check, _trees, _warnings
from dbojax._helpers._lower_level import lower_level
from dbojax._solver import _field, _lower, _messages, _minimize, _newton, _search
from dbojax._solver._lbfgs import norm
from dbojax._solver._method import posed
from dbojax._solver._personal import PersonalNodes, own_data
from dbojax._solver._questions import Question, flat
from dbojax._tracing import cache, fingerprint
from dbojax.base import Algorithm, Problem, State, Tree, has_lower
from dbojax.hypergradients._bounds import Bounds, as_pair, blocked, box
from dbojax.hypergradients._broken import Examiner
from dbojax.hypergradients._roots import NOT_EXAMINED
from dbojax.nodes import vmap
from dbojax.nodes._summaries import common_mean

LOSS, NORM = NAMES = "true_loss", "true_hypergradient_norm"
LOWER = "true_lower_error"  # no score to tune by: it is least where x does not move
_APART = 1e-2  # relative distance at which a y is not the minimum of g


class _Tight(_lower.Settings):
    """Near the solution, a hypergradient is far smaller than its terms."""

    @property
    def tight(self) -> tuple[tuple[float, float], int]:
        return (1e-2, 1e-6), 500


class Measurement(NamedTuple):
    """F, the norm of its gradient and the error of y, or why they are unknown."""

    loss: float = math.nan
    norm: float = math.nan
    lower_error: float = math.nan
    fault: str = ""
    y: Tree = None  # y*(x); stacked if it is personal

    @property
    def scores(self) -> dict[str, float]:
        """The numbers by the names of their columns."""
        return {LOSS: self.loss, NORM: self.norm, LOWER: self.lower_error}


class Truth:
    """The measurements of one problem; x and y give the shapes of one node's.

    Equal objectives on other data share their traces through ``programs``. A method's
    ``inner`` solver that starts afresh defines y*(x), as it does for `minimize`.
    """

    def __init__(
        self,
        problem: Problem,
        x: Tree,
        y: Tree,
        data: Tree,
        personal: bool,
        programs: dict | None = None,
        inner: Callable | None = None,
    ):
        x, y = _minimize.checked_variable(x, "x"), _minimize.checked_variable(y, "y")
        nodes, self.personal = _minimize.stacked_nodes(problem, x, y, data), personal
        self.nodes, key = nodes, jax.random.key(0)
        if personal:
            _check.minimization(problem, "`true_scores` with a personal y")
            own = posed(inner, nodes.node, own_data(nodes.data), key)
            self.nodes = PersonalNodes(*own)
        is_given = self.nodes.node is nodes.node
        self._inner = None  # at all nodes, if it should lead to the minimum of g
        if personal and inner and is_given:
            self._inner = cache.jit(
                lambda x, *own: vmap(functools.partial(inner, key, x))(*own)
            )
        if programs is not None and is_given:
            kind = personal, str(jax.tree.map(jax.typeof, (x, y)))
            self.nodes.programs = programs.setdefault(kind, self.nodes.programs)
        settings = _minimize.settings_of(problem, x, y, x, x, 0.0, None)
        self.settings = settings._replace(lower=_Tight(*settings.lower))

    def at(self, x: Tree, y: Tree, bounds: Bounds | None = None) -> Measurement:
        """Measure at the mean of a stacked x. The solver starts at the stacked y."""
        like = self.nodes.node.x
        low, high = -math.inf, math.inf
        if bounds is not None:
            low, high = map(flat, box(as_pair(bounds, like), like))
        with np.errstate(all="ignore"):
            x = flat(_mean(x)).clip(low, high)
            y = self.nodes.vector(y if self.personal else _mean(y))
            if self.nodes.is_detached(x, y):
                return Measurement(fault=_messages.detached(self.settings))
            start = _newton.first_solve(
                self.settings, x, y, _lower.Accuracy(0, exact=True)
            )
            end = _search.finished(self.settings, start, self._ask)
            if fault := self._fault(end):
                return Measurement(fault=fault)
            gradient = self._ask(_newton.hypergradient(self.settings, end))
        if not _lower.finite(gradient):
            return Measurement(fault="the hypergradient is not finite.")
        slack = 4 * self.settings.lower.eps * abs(x)  # the mean may round off a bound
        is_free = ~blocked(x, gradient, low + slack, high - slack)
        error = norm(y - end.y) / (max(norm(y), norm(end.y)) or 1.0)
        return Measurement(
            loss=float(end.value),
            norm=norm(gradient * is_free),
            lower_error=error,
            y=self.nodes.tree(end.y),
        )

    def digest(self) -> str:
        """Return a digest of the objectives and their gradients, as they are now."""
        node = self.nodes.node

        def both(point: tuple[Tree, Tree], batch: Tree) -> jax.Array:
            x, y = map(_trees.ravel, point)
            return node.f(x, y, batch) + node.g(x, y, batch)

        gradients = jax.vmap(jax.value_and_grad(both), (None, 0))
        program, arrays = cache.trace(gradients, (node.x, node.y), self.nodes.data)
        return fingerprint.of_program(program.content, arrays)

    def _ask(self, question: Question) -> Any:
        return self.nodes.ask(question)[0]

    def _fault(self, end: _newton.Solve) -> str:
        if end.phase == _lower.NOT_FINITE:
            (problem, x, _), y = self.nodes.node, self.nodes.tree(end.y)
            x, y = _trees.unravel(end.x, x), _mean(y) if self.personal else y
            cause = Examiner(problem, x, y).not_finite(self.nodes.data)
            return f"an objective or a derivative is not finite. {cause}".strip()
        if end.phase != _lower.SOLVED:
            return _messages.failure(self.settings, end.phase, end.evidence)
        if not math.isfinite(end.error):
            return "y is so large that the solver overflows."
        if self.settings.lower.is_field:
            flaw = _field.flaw(end, self.settings.lower, self._ask)
            return "" if flaw == NOT_EXAMINED else flaw  # the scores certify nothing
        if end.least_curvature(self.settings.lower, self._ask) < _lower.SADDLE:
            return "g has a saddle point in y."
        if not end.residual < _lower.RESIDUAL:
            return "g is singular or ill-conditioned. Add a ridge, or use float64."
        if self._inner and self._ends_elsewhere(self._inner, end):
            return (
                "the inner solver starts afresh and ends away from the minimum of g, "
                "so it defines F. That needs its derivative in reverse mode. If you "
                "wrapped the oracle, write `dbo.Traits.of(oracle).on(wrapper)`."
            )
        return ""

    def _ends_elsewhere(self, inner: Callable, end: _newton.Solve) -> bool:
        """Return whether the solver leaves the minimum of g, whatever its start."""
        x, tree = _trees.unravel(end.x, self.nodes.node.x), self.nodes.tree
        first, second = (
            self.nodes.vector(inner(x, tree(y), self.nodes.data))
            for y in (end.y, end.y + 1)
        )
        apart = norm(first - end.y)
        return apart > _APART * norm(end.y) and norm(first - second) < _APART * apart


def _mean(rows: Tree) -> Tree:
    if all(isinstance(leaf, np.ndarray) for leaf in jax.tree.leaves(rows)):
        return jax.tree.map(lambda a: a.mean(0, float).astype(a.dtype), rows)
    return common_mean(rows)


def true_scores(
    problem: Problem, method: Algorithm, data: Tree, *, bounds: Bounds | None = None
) -> Callable[[State], dict[str, float]]:
    r"""Return an ``evaluate`` for :func:`run` that measures F and its gradient.

    A history's ``hyperobjective`` and ``hypergrad_norm`` are a method's own estimates,
    which look too good while y lags or the method is biased. This function solves the
    lower level at the nodes' mean of x, with the solver of :func:`minimize`. Its work
    counts toward no cost in the history. It runs on the host, not under ``vmap``.
    Like :func:`run`, it follows changes of the globals that the objectives read.

    If the method's inner solver starts afresh in each step, as in MAML, its last
    iterate is :math:`y^\star(x)`. JAX must be able to differentiate it in reverse mode.
    Otherwise the scores are NaN, unless the solver ends at the minimum of g.

    Args:
        problem: objectives of one node; the lower one is strongly convex in y, which
            has no constraints. A detached TD target gives NaN, like any
            ``stop_gradient`` that changes the gradient of g in y. An
            :func:`equilibrium` needs a shared y. A root that is found unstable gives
            NaN.
        method: reads x and y from a state, and knows whether each node has its own y.
        data: all data, stacked over the nodes, also if the run takes minibatches.
        bounds: ``(low, high)`` of x; by default those that the method's factory got.
            The norm leaves out the entries that they block.

    Returns:
        A function from a state to ``true_loss``, :math:`F(x)`,
        ``true_hypergradient_norm``, :math:`\|\nabla F(x)\|`, and ``true_lower_error``,
        :math:`\|y - y^\star(x)\| / \max(\|y\|, \|y^\star(x)\|)`. Here y is the nodes'
        mean in ``method.solution``, or all its rows if y is personal. If the lower
        level cannot be solved, all three are NaN, and a warning gives the cause. In
        float32, the norm has a floor of about 1e-7 of its terms, times the condition
        of g.

    Examples:
        >>> p = dbo.Problem(lambda x, y, t: (y - t) ** 2, lambda x, y, t: (y - x) ** 2)
        >>> method = dbo.algorithms.c_soba(p, upper_step=1e-9, lower_step=0.1)
        >>> data, state = jnp.array([1.0, 3.0]), method.init(jnp.zeros(2), jnp.ones(2))
        >>> _, history = dbo.run(method, jax.random.key(0), state, data, 3,
        ...                      evaluate=dbo.true_scores(p, method, data))
        >>> round(float(history["true_hypergradient_norm"][-1]), 3)
        4.0
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    _check.kind(method, Algorithm, "method", "dbo.algorithms.c2dfb(problem, ...)")
    _check.that(not callable(data), "`data` must be all data, not a sampler.")
    level = lower_level(method)
    has_level = has_lower(problem) or level.inner
    _check.that(has_level, "`true_scores` needs `problem.lower`.")
    _check.that(not level.other, f"This `method` {level.other}, so it has no true F.")

    truths: dict[str, tuple[Truth, str]] = {}  # with digests, by the shapes of x and y

    def current(kind: str) -> Truth | None:
        known, digest = truths.get(kind, (None, ""))
        return known if known and known.digest() == digest else None

    def truth(x: Tree, y: Tree) -> Truth:
        if known := current(kind := str(jax.tree.map(jax.typeof, (x, y)))):
            return known
        # The first finite x shows what the inner solver depends on.
        like = _mean((x, y))
        if not _trees.finite(like):
            like, kind = jax.tree.map(np.ones_like, like), f"{kind}, not finite"
            if known := current(kind):
                return known
        new = Truth(
            problem,
            x=like[0],
            y=like[1],
            data=data,
            personal=level.personal(y),
            inner=level.inner,
        )
        truths[kind] = new, new.digest()
        return new

    def evaluate(state: State) -> dict[str, float]:
        x, y = method.solution(state)
        message = "`true_scores` decides on the host. Call it without `jit` or `vmap`."
        _check.that(not _trees.is_traced((x, y)), message)
        found = truth(x, y).at(x, y, bounds or level.bounds)
        if found.fault:
            _warnings.warn(f"The true scores are NaN: {found.fault}")
        return found.scores

    return evaluate
