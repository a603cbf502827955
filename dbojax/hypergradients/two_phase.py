"""Switching from a cheap estimator to an accurate one during a run."""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from dbojax._helpers import _check, _printing
from dbojax.base import Calls, Hypergradient, Info, State
from dbojax.hypergradients import _common


class _State(NamedTuple):
    done: jax.Array  # estimates so far, at most the length of the first phase; int32
    first: State
    second: State


@_printing.as_call
def two_phase(first: Hypergradient, steps: int, second: Hypergradient) -> Hypergradient:
    r"""Use a cheap estimator for the first estimates, and another one after them.

    A cheap biased estimator reduces the loss first, so that the forward gradient needs
    fewer outer steps. For a smaller outer step size in the second phase, as in the
    paper, use ``optax.join_schedules`` with a boundary at ``steps``. Under ``vmap``,
    each estimate computes both phases.

    Args:
        first: estimator of the first phase, e.g. :func:`truncated`.
        steps: length of the first phase, in estimates.
        second: estimator of all later estimates.

    Returns:
        An estimator with the states of both. If only one of them reports a field of
        ``info``, this field is infinite in the phase of the other.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: (y - 1) ** 2 / 2,
        ...                 lambda x, y, b: (y - x) ** 2 / 2)
        >>> inner = dbo.hypergradients.descent(p, optax.sgd(0.5), 3)
        >>> last = dbo.hypergradients.truncated(p, inner, 1)
        >>> hyper = two_phase(last, 1, dbo.hypergradients.reverse(p, inner))
        >>> key, x, y = jax.random.key(0), jnp.array(2.0), jnp.array(0.0)
        >>> one, _, state, _ = hyper.estimate(key, x, y, hyper.init(x, y), None)
        >>> two, _, state, _ = hyper.estimate(key, x, y, state, None)
        >>> float(one), float(two)
        (0.375, 0.65625)

    References:
        Shen et al. (2024), arXiv:2406.14095, Section 3.2 and Figure 1.
    """
    _check.count(steps, "steps", "estimates")

    def init(x, y):
        return _State(jnp.zeros((), jnp.int32), first.init(x, y), second.init(x, y))

    def estimate(key, x, y, state, batch):
        _common.check_state(state, init, x, y)

        def early(state):
            *result, own, info = first.estimate(key, x, y, state.first, batch)
            return *result, state._replace(first=own), info

        def late(state):
            *result, own, info = second.estimate(key, x, y, state.second, batch)
            return *result, state._replace(second=own), info

        infos = [jax.eval_shape(phase, state)[-1] for phase in (early, late)]
        hypergrad, y, state, info = jax.lax.cond(
            state.done < steps,
            _with_fields(early, infos[1]),
            _with_fields(late, infos[0]),
            state,
        )
        done = jnp.minimum(state.done + 1, steps)  # never overflows
        return hypergrad, y, state._replace(done=done), info

    calls = Calls(*map(max, first.calls, second.calls, strict=True))
    made = Hypergradient(init, estimate, calls, max(first.guides, second.guides))
    return _common.drawing(made, first, second)


def _with_fields(phase, other: Info):
    """Fill fields of ``info`` that only the other phase has, as `lax.cond` requires."""

    def run(state):
        *result, info = phase(state)
        given = {k: v for k, v in info._asdict().items() if v is not None}
        blank = jax.tree.map(lambda a: jnp.zeros(a.shape, a.dtype) + jnp.inf, other)
        return *result, blank._replace(**given)

    return run
