"""A server steps without its slowest site, whose message arrives late.

python stale.py    # in simulated time, on a non-IID quadratic with 12 sites

Late messages help if the same site is always slow, because a deadline would never hear
it. With random delays, a deadline is faster. The simulated time leaves out the links.
The timetable must cover all steps, or the run diverges, and longer delays may need
smaller step sizes.
"""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax import nodes

N, STEPS, GOAL = 12, 2000, 0.01


def timetable(durations, count, abandon=False):
    """Simulate a server that steps whenever `count` messages have arrived.

    `durations[t, i]` is the time that site i needs for work begun in step t. A late
    site finishes its work, or with `abandon` begins anew. Return the time after each
    step, and the masks of the sites that begin and that arrive in it.
    """
    now, due, begins, table = 0.0, durations[0], np.ones(durations.shape[1], bool), []
    for duration in durations:
        due = np.where(begins, now + duration, due)
        arrives = due.argsort(kind="stable").argsort() < count
        now = due[arrives].max()
        table.append((now, begins, arrives))
        begins = arrives | abandon
    return [jnp.asarray(np.array(column)) for column in zip(*table, strict=True)]


def delayed(inner, begins, arrives, count):
    """Deliver the values with which the arriving sites last began.

    `inner` must keep the last value of an absent site, as `ef21` does. Past the end of
    the timetable, the mean is NaN. Only the arriving sites' bytes are counted, but
    oracle calls count as if a site arrived in every step.
    """

    def init(v):
        return nodes.zeros(v), jnp.zeros((), int), inner.init(v)

    def exchange(key, v, state):
        old, t, memory = state
        pending = nodes.vmap(optax.tree.where)(nodes.own(begins[t], v), v, old)
        mask = dbo.Participation(arrives[t], count)
        mean, memory, traffic = inner.exchange(key, pending, memory, mask=mask)
        mean = optax.tree.scale(jnp.where(t < len(begins), 1, jnp.nan), mean)
        return mean, (pending, t + 1, memory), traffic

    return dbo.Channel(init, exchange, "server")


def time_to_goal(task, durations, count, abandon=False):
    """Return the time from which x stays within 1 %, with the best of four steps."""
    times, *masks = timetable(durations, count, abandon)
    channel = delayed(dbo.channels.ef21(dbo.compressors.identity()), *masks, count)
    best, found = task.exact.x_star, [np.inf]
    for size in jnp.array([0.03, 0.06, 0.12, 0.24]):
        steps = {"upper_step": size, "lower_step": size}
        method = dbo.algorithms.soba(task.problem, channel=channel, **steps)

        def step(key, state, batch, method=method):
            state, _ = method.step(key, state, batch)
            return state, {"gap": jnp.linalg.norm(state.x[0] - best)}

        # A deadline that always excludes the same site is biased, and `init` says so.
        with warnings.catch_warnings(action="ignore", category=dbo.BiasWarning):
            start = method.init(*dbo.replicate((task.x0, task.y0), N))
        given = step, jax.random.key(0), start, task.batch, STEPS
        _, history = dbo.run(*given, stop_on_nonfinite=False)
        is_near = history["gap"] <= GOAL * np.linalg.norm(best)
        if is_near[-1]:
            found.append(float(times[np.flatnonzero(~is_near)[-1] + 1]))
    return min(found)


def main():
    """Print and return the simulated times; inf if the goal is never reached."""
    task, results = dbo.tasks.quadratic(n=N, dx=3, dy=5), {}
    is_random = np.random.default_rng(0).random((STEPS, N)) < 1 / N
    is_first = np.tile(np.arange(N) == 0, (STEPS, 1))
    for case, is_slow in ("one slow site", is_first), ("random delays", is_random):
        durations = np.where(is_slow, 10.0, 1.0)
        for policy, options in {
            "wait for all": (N,),
            "deadline": (N - 3, True),
            "stale messages": (N - 3,),
        }.items():
            results[case, policy] = time = time_to_goal(task, durations, *options)
            print(f"{case}, {policy:15} {time:5.0f}")
    return results


if __name__ == "__main__":
    main()
