"""A server skips messages above ten times the median norm.

python outsized.py    # on digits, where one of 12 sites has inputs in other units

If you know the broken site, repair or remove it instead, which is as good and saves two
rounds in each step. At least half of the sites must be sound. Wrong labels and
attackers can send messages of an ordinary size, which pass, while a sound site with
large directions is left out. A robust mean, such as the median of each entry, would
bias the hypergradient even on sound data, since non-IID directions cancel only in their
mean.
"""

import functools

import jax
import jax.numpy as jnp
import optax

import dbojax as dbo
from dbojax import nodes

N, BROKEN, STEPS, SEEDS = 12, 7, 300, 3


def screened(inner, factor=10.0):
    """Leave out the values whose norm is not finite, or above `factor` medians.

    The sites first send their norms and get the limit back, which takes two rounds. A
    skipped message still counts in the bytes. All sites must take part.
    """

    def exchange(key, v, state):
        norms = nodes.vmap(optax.tree.norm)(v)
        is_sound = norms <= factor * jnp.nanmedian(nodes.gather(norms))
        v = nodes.scale(jnp.where(is_sound, 1.0, jnp.nan), v)
        n, size = nodes.count(v), norms.dtype.itemsize
        only_finite = dbo.Participation(None, n)
        mean, state, traffic = inner.exchange(key, v, state, mask=only_finite)
        return mean, state, dbo.Traffic(size, 2 * n * size, 2, size) + traffic

    return dbo.Channel(inner.init, exchange, "server")


def accuracy(channel, change, seed):
    """Return the test accuracy of SOBA, whose step size is chosen by validation."""
    skewed = functools.partial(dbo.data.split_by_label, h=0.5)
    shards = dbo.data.distribute(dbo.data.digits(), N, skewed, seed=seed)
    task = dbo.tasks.coefficient_tuning(shards)
    batch = dbo.Batch(*map(change, task.batch))
    n, scores = len(batch.lower.inputs), []
    for size in jnp.array([1.0, 0.1, 0.01, 0.001]):
        steps = {"upper_step": 10 * size, "lower_step": size}
        method = dbo.algorithms.soba(task.problem, channel=channel, **steps)
        start = method.init(*dbo.replicate((task.x0, task.y0), n))
        given = method, jax.random.key(seed), start, batch, STEPS
        state, _ = dbo.run(*given, measure=STEPS, stop_on_nonfinite=False)
        scores.append(task.evaluate(method.solution(state)))
    best = min(scores, key=lambda s: jnp.nan_to_num(s["validation_loss"], nan=jnp.inf))
    return 100 * best["test_accuracy"]


def in_other_units(samples):
    """Multiply the inputs of one site by 100."""
    return samples._replace(inputs=jnp.asarray(samples.inputs).at[BROKEN].mul(100))


def without_site(samples):
    """Remove that site, which requires knowing it."""
    return jax.tree.map(lambda a: jnp.delete(a, BROKEN, axis=0), samples)


def main():
    """Print and return the accuracies for each seed."""
    plain, results = dbo.channels.server(), {}
    for name, channel, change in (
        ("sound data, mean", plain, lambda samples: samples),
        ("sound data, screened", screened(plain), lambda samples: samples),
        ("one broken site, mean", plain, in_other_units),
        ("one broken site, screened", screened(plain), in_other_units),
        ("that site removed, mean", plain, without_site),
    ):
        found = jnp.array([accuracy(channel, change, seed) for seed in range(SEEDS)])
        print(f"{name:26} {found.mean():.1f} ± {found.std(ddof=1):.1f} %")
        results[name] = found
    return results


if __name__ == "__main__":
    main()
