"""Warnings that point at the user's call, and checks whose failure ends no run."""

import contextlib
import contextvars
import logging
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from types import FrameType

from dbojax._helpers._text import for_terminal

# The packages through which a user's call reaches our code, as in `jax.jit(tx.init)`.
_BETWEEN = re.compile(r"(dbojax|jax|optax|flax|equinox|chex|contextlib|functools)\b")
_ADDITION = contextvars.ContextVar("addition", default="")


def warn(message: str, category: type[Warning] = UserWarning) -> None:
    """Warn at the user's line, since Python shows a text only once for each line."""
    warnings.warn(message + _ADDITION.get(), category, stacklevel=_caller()[1])


def once() -> Callable[[str], None]:
    """Return a `warn` for any thread, which gives a text once, at this call."""
    frame, said = _caller()[0], set()
    place = frame.f_code.co_filename, frame.f_lineno

    def warn_once(message: str) -> None:
        if message not in said:
            warnings.warn_explicit(message, UserWarning, *place)
            said.add(message)

    return warn_once


def _caller() -> tuple[FrameType, int]:
    """Return the first frame of the user's code, and its ``stacklevel``."""
    frame, level = sys._getframe(1), 1
    while frame.f_back and _BETWEEN.match(frame.f_globals.get("__name__", "")):
        frame, level = frame.f_back, level + 1
    return frame, level


@contextlib.contextmanager
def about(method: str) -> Iterator[None]:
    """Name a method in each warning, where one call runs several."""
    token = _ADDITION.set(f" This concerns the method {for_terminal(method)}.")
    try:
        yield
    finally:
        _ADDITION.reset(token)


@contextlib.contextmanager
def optional_check() -> Iterator[None]:
    """Log the error of a check that the user did not ask for, and continue."""
    try:
        yield
    except Exception:  # a user's part may raise anything on inputs that we made up
        logging.getLogger("dbojax.checks").debug("A check failed.", exc_info=True)
