"""Compile a step for several processes, without starting them."""

from contextlib import AbstractContextManager
from unittest import mock

from dbojax.nodes import routes


def as_processes() -> AbstractContextManager:
    """Return a context in which the devices of this process count as processes."""
    return mock.patch.object(routes, "spans_processes", return_value=True)
