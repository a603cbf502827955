"""The strategy of a variable that does not move."""

from dbojax import _joined
from dbojax._helpers import _printing
from dbojax.base import Strategy, Traffic


def _update(key, v, direction, state, mask=None):
    return v, state, Traffic()


@_printing.as_call
def fixed() -> Strategy:
    """Keep a variable at its initial value; its direction is neither sent nor counted.

    Fix z if the oracle does not use it. Fix x and z to minimize the mean of g over y,
    e.g. on a graph; x may then be ``()``. With a fixed x, the metrics are ``lower``,
    the mean of g after the step, ``consensus``, ``traffic`` and ``calls``.
    ``dbo.minimize`` and ``dbo.true_scores`` refuse a method whose x or y is fixed.

    Examples:
        >>> fixed().update(jax.random.key(0), 1.0, 5.0, ())
        (1.0, (), Traffic(message=0, total=0, rounds=0, down=0))
    """
    return _joined.marked(Strategy(lambda v: (), _update))


def is_fixed(strategy: Strategy) -> bool:
    """Return whether a strategy is `fixed` itself; a wrapper may move its variable."""
    return strategy.update is _update
