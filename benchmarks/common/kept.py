"""Keep the results of finished runs on the disk."""

import functools
from collections.abc import Callable
from pathlib import Path

import joblib


def kept_in(directory: str | Path) -> Callable[[Callable], Callable]:
    """Return `joblib.Memory.cache`, but create the directory only in the first call."""

    def decorator(function: Callable) -> Callable:
        @functools.wraps(function)
        def call(*args, **keywords):
            memory = joblib.Memory(directory, verbose=0)
            return memory.cache(function)(*args, **keywords)

        return call

    return decorator
