"""Time programs in turns, and tell a slower one from noise."""

import os
import time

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


class Loop:
    """A compiled loop; calling it returns the seconds of one step.

    The loop is donated its arrays, because a call that allocates its result can take
    nine times as long. ``step`` maps ``(carry, i)`` to the next carry.
    """

    def __init__(self, step, carry):
        def loop(carry, many):
            return jax.lax.fori_loop(0, many, lambda i, c: step(c, i), carry)

        self.carry, self.many = jax.tree.map(jnp.copy, carry), np.int32(1)
        lowered = jax.jit(loop, donate_argnums=0).lower(self.carry, self.many)
        self.compiled = lowered.compile()
        for _ in range(3):  # the first calls are slower
            self.many = np.int32(np.clip(CALL / self(), 1, 10_000))

    def __call__(self):
        start = now()
        self.carry = jax.block_until_ready(self.compiled(self.carry, self.many))
        return (now() - start) / self.many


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
