"""Time programs in turns, and tell a slower one from noise."""

import os
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

CALL = 0.02  # seconds that a call of a compiled loop takes, at least
WORSE = 1.2  # times the baseline


def prepare() -> None:
    """Use one core, and no programs that earlier processes have compiled."""
    if hasattr(os, "sched_setaffinity"):  # before JAX counts the cores
        os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    jax.config.update("jax_enable_compilation_cache", False)


def now():
    """Return seconds: on a CPU its own, which other programs hardly change."""
    on_cpu = jax.default_backend() == "cpu"
    return time.process_time() if on_cpu else time.perf_counter()


def called(function):
    """Return a function that calls ``function`` and gives the seconds it took."""

    def seconds():
        start = now()
        jax.block_until_ready(function())
        return now() - start

    return seconds


class Repeated:
    """Calling it returns the seconds of one step.

    ``run(many)`` takes ``many`` blocks of steps, and waits for their results.
    """

    def __init__(self, run: Callable[[int], None], block: int = 1):
        self.run, self.block, self.many = run, block, 1
        self.calibrate()

    def calibrate(self) -> None:
        """Choose the number of blocks in a call."""
        for _ in range(3):  # the first calls are slower
            self.many = int(np.clip(CALL / (self.block * self()), 1, 10_000))

    def __call__(self) -> float:
        start = now()
        self.run(self.many)
        return (now() - start) / (self.many * self.block)


class Loop(Repeated):
    """A compiled loop, in which ``step`` maps ``(carry, i)`` to the next carry.

    The loop is donated its arrays, because a call that allocates its result can take
    nine times as long. With a GPU, the host waits for the device once in each block.
    """

    def __init__(self, step: Callable, carry: Any, block: int = 1):
        def steps(i, carry):
            if block == 1:
                return step(carry, i)
            return jax.lax.fori_loop(
                0, block, lambda k, c: step(c, i * block + k), carry
            )

        def run(many: int) -> None:
            self.carry = jax.block_until_ready(
                self.compiled(self.carry, np.int32(many))
            )

        loop = jax.jit(lambda c, n: jax.lax.fori_loop(0, n, steps, c), donate_argnums=0)
        self.carry = jax.tree.map(jnp.copy, carry)
        self.compiled = loop.lower(self.carry, np.int32(1)).compile()
        super().__init__(run, block)


def in_turns(timers, turns):
    """Return the seconds of each timer, ``{label: (turns,)}``."""
    seconds = {label: [] for label in timers}
    for _ in range(turns):
        for label, timer in timers.items():
            seconds[label].append(timer())
    return {label: np.array(values) for label, values in seconds.items()}


def is_slower(now, before):
    """Whether ratios grew by a fifth beyond the noise of both measurements.

    Args:
        now: lower quartile, median and upper quartile.
        before: those of the baseline.
    """
    return now[0] > WORSE * before[2]
