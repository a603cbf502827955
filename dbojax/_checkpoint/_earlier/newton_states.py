"""States of Newton's method from version 0.5.0, in which x kept its first units."""

from collections.abc import Callable


def added(states: Callable[..., list[str]]) -> list[str]:
    """Return the paths that such a state lacks; their initial values hold for it."""
    roots = states("server/point/x", "traffic", "settings", "first_error")
    return [root + field for root in roots for field in ("unit/", "first_error/")]
