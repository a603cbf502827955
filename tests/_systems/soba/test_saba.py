"""SABA: exact once the tables are full, unbiased before, and linear to the solution."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.data import samplers
from dbojax.data.datasets import Samples

D, MU, RHO, NODES = 3, 0.5, 0.5, 3


def _mean(values, mask):
    return jnp.sum(jnp.where(mask, values, 0)) / jnp.sum(mask)


def upper(x, y, samples):
    """Residuals, and a pull of x to every input."""
    inputs, labels, mask, _ = samples
    pull = jnp.sum((x[None] - inputs) ** 2, 1)
    return _mean((inputs @ y - labels) ** 2 / 2 + RHO / 2 * pull, mask)


def lower(x, y, samples):
    """Residuals with a ridge; curvature and the coupling to x differ by sample."""
    inputs, labels, mask, _ = samples
    residuals = (inputs @ y - labels) ** 2 / 2
    return _mean(residuals - labels * (x @ y), mask) + MU / 2 * y @ y


PROBLEM = dbo.Problem(upper, lower)


def draw_samples(sizes, seed):
    """Unequal nodes, the padding in front and full of nonsense."""
    rng, width = np.random.default_rng(seed), max(sizes)
    mask = np.arange(width)[None] >= width - np.array(sizes)[:, None]
    inputs = rng.normal(size=(*mask.shape, D))
    labels = 1 + 0.5 * rng.normal(size=mask.shape)
    inputs[~mask], labels[~mask] = 1e3, -1e3
    return Samples(inputs, labels, mask)


DATA = dbo.Batch(draw_samples((4, 6, 3), 1), draw_samples((8, 5, 6), 2))
ONE = jax.tree.map(lambda leaf: jnp.asarray(leaf[1]), DATA)  # a node with padding
WIDTHS = 6, 8
SABA, SOBA = dbo.oracles.saba(PROBLEM, *WIDTHS), dbo.oracles.soba(PROBLEM)


def pick(samples, index):
    """The drawn samples of one node."""
    data = jax.tree.map(lambda leaf: leaf[index], samples)
    return dbo.IndexedBatch(jnp.asarray(index), data, jnp.sum(samples.mask))


def points(count):
    return jnp.asarray(np.random.default_rng(0).normal(size=(count, 3, D)))


def test_full_tables_are_exact_and_others_give_unbiased_directions():
    known = [np.flatnonzero(samples.mask) for samples in ONE]
    pairs = [list(itertools.combinations(held, 2)) for held in known]
    draws = np.array([(*a, *b) for a, b in itertools.product(*pairs)])
    passes = np.stack(
        [np.stack([np.roll(h, -t)[:2] for h in known]).ravel() for t in range(6)]
    )

    @jax.jit
    def run(points, draws, passes):
        def call(memory, point, pair):
            batch = dbo.Batch(pick(ONE.upper, pair[:2]), pick(ONE.lower, pair[2:]))
            return SABA.directions(None, *point, memory, batch)

        def visit(memory, at):
            return call(memory, *at)[1], None

        point = points[0]
        _, empty = SABA.init(*point[:2])
        full, _ = jax.lax.scan(visit, empty, (jnp.stack([point] * 6), passes))
        mixed, _ = jax.lax.scan(visit, empty, (points[1:], passes))
        found = [
            jax.vmap(lambda pair, m=m: call(m, point, pair)[0])(draws)
            for m in (full, empty, mixed)
        ]
        return SOBA.directions(None, *point, (), ONE)[0], found, full

    exact, (full, *others), memory = run(points(7), draws, passes)
    for mean, each in zip(exact, full, strict=True):
        np.testing.assert_allclose(each, np.broadcast_to(mean, each.shape), atol=1e-12)
    for found in others:
        for mean, each in zip(exact, found, strict=True):
            np.testing.assert_allclose(each.mean(0), mean, atol=1e-12)
            assert np.abs(each - mean[None]).max() > 1e-2
    for table, samples in zip(memory, ONE, strict=True):
        for last, mean in zip(*map(jax.tree.leaves, table[:2]), strict=True):
            true = np.asarray(samples.mask)
            np.testing.assert_allclose(mean, last[true].mean(0), atol=1e-12)
            np.testing.assert_array_equal(last[~true], 0)


def hypergradient(x):
    """The dense formula for means over nodes of means over each node's samples."""

    def moments(samples):
        nodes = [(a[m], t[m]) for a, t, m in zip(*samples[:3], strict=True)]
        parts = [
            (a.T @ a / len(a), t @ a / len(a), t.mean(), a.mean(0)) for a, t in nodes
        ]
        return [np.mean(part, axis=0) for part in zip(*parts, strict=True)]

    (p, q, _, centre), (h, c, slope, _) = map(moments, DATA)
    h = h + MU * np.eye(D)
    y = jnp.linalg.solve(h, c + slope * x)
    return RHO * (x - centre) + slope * jnp.linalg.solve(h, p @ y - q)


def over_nodes(oracle, point, memory, batch, steps):
    """One step with a server: all nodes move along the mean of their directions."""
    call = jax.vmap(oracle.directions, (None, None, None, None, 0, 0))
    found, memory = call(None, *point, memory, batch)
    return point - jnp.stack(dbo.node_mean(found)) * jnp.asarray(steps)[:, None], memory


def start(oracle):
    zero = jnp.zeros(D)
    return jnp.zeros((3, D)), dbo.replicate(oracle.init(zero, zero)[1], NODES)


def test_saba_is_linear_where_soba_with_the_same_steps_and_draws_stops():
    sampler = samplers.paired(*(samplers.indexed(level, 1) for level in DATA))
    every, chunks = 100, 80

    @jax.jit
    def run():
        def step(states, t):
            batch = sampler(jax.random.key(5), t)
            moves = zip((SABA, SOBA), states, strict=True)
            return [over_nodes(o, *s, batch, [0.02] * 3) for o, s in moves], None

        def chunk(states, first):
            states, _ = jax.lax.scan(step, states, first + jnp.arange(every))
            return states, [jnp.linalg.norm(hypergradient(s[0][0])) for s in states]

        states = [start(SABA), start(SOBA)]
        return jax.lax.scan(chunk, states, every * jnp.arange(chunks))[1]

    norms, plain = map(np.asarray, run())
    assert norms[-10:].max() < 1e-8
    # Above rounding, the logarithm of the error is a line over many decades.
    line = np.log10(norms[: np.argmax(norms < 1e-12)])
    turns = np.arange(len(line))
    slope, first = np.polyfit(turns, line, 1)
    assert line[0] - line[-1] > 8
    assert np.std(line - slope * turns - first) < 0.1 * (line[0] - line[-1])
    assert plain[-40:].min() > 100 * norms[-40:].max()
    assert np.median(plain[-40:]) > 1e-2


def in_numpy(batches, steps):
    """Loops over nodes and samples; five lists of dictionaries are the tables."""
    point, table = np.zeros((3, D)), [{} for _ in range(NODES)]
    for batch in batches:
        x, y, z = point
        total = np.zeros((3, D))
        for i in range(NODES):
            (a, t, mask_f), (b, s, mask_g) = ([a[i] for a in lev[:3]] for lev in DATA)
            drawn = {"f": batch.upper.indices[i], "g": batch.lower.indices[i]}
            size = {"f": mask_f.sum(), "g": mask_g.sum()}
            terms = {
                "f_x": lambda j: RHO * (x - a[j]),  # noqa: B023
                "f_y": lambda j: (a[j] @ y - t[j]) * a[j],  # noqa: B023
                "g_y": lambda j: (b[j] @ y - s[j]) * b[j] + MU * y - s[j] * x,  # noqa: B023
                "hessian": lambda j: (b[j] @ z) * b[j] + MU * z,  # noqa: B023
                "cross": lambda j: -s[j] * z,  # noqa: B023
            }
            mean = {}
            for name, term in terms.items():
                level = "f" if name[0] == "f" else "g"
                rows = table[i].setdefault(name, {})
                known = sum(rows.values(), np.zeros(D)) / size[level]
                chosen = [int(j) for j in drawn[level]]
                changes = [term(j) - rows.get(j, np.zeros(D)) for j in chosen]
                mean[name] = known + sum(changes) / len(chosen)
                rows |= {j: term(j) for j in chosen}
            total[0] += mean["f_x"] - mean["cross"]
            total[1] += mean["g_y"]
            total[2] += mean["hessian"] - mean["f_y"]
        point = point - np.array(steps)[:, None] * total / NODES
    return point


@pytest.mark.parametrize("width", [1, 2])
def test_five_steps_are_those_of_loops(width):
    steps = (0.05, 0.1, 0.2)
    sampler = samplers.paired(*(samplers.indexed(level, width) for level in DATA))

    @jax.jit
    def run():
        def step(state, t):
            batch = sampler(jax.random.key(2), t)
            return over_nodes(SABA, *state, batch, steps), batch

        return jax.lax.scan(step, start(SABA), jnp.arange(5))

    (point, _), batches = run()
    batches = [jax.tree.map(lambda a, t=t: np.asarray(a[t]), batches) for t in range(5)]
    want = in_numpy(batches, steps)
    assert np.abs(want).max(1).min() > 1e-2
    np.testing.assert_allclose(point, want, atol=1e-12)


def test_trees_of_unlike_dtypes_and_a_running_mean_that_does_not_drift():
    """Of 30 000 draws in float32; one draw may serve both levels."""
    rng, eps = np.random.default_rng(0), np.finfo(np.float32).eps
    near = jnp.asarray(1 + 20 * eps * rng.random((30_000, 7)), jnp.float32)
    problem = dbo.Problem(
        lambda x, y, b: x * b[0], lambda x, y, b: y["a"] * b[0] + y["b"]
    )
    oracle, x = dbo.oracles.saba(problem, 7, 7), jnp.zeros((), jnp.float32)
    y = {"a": x, "b": jnp.zeros((), jnp.float16)}

    def draw(memory, at):
        values, j = at
        one = dbo.IndexedBatch(j[None], values[j][None], jnp.array(7))
        return oracle.directions(None, x, y, y, memory, one)[1], None

    draws = near, jnp.asarray(rng.integers(7, size=len(near)))
    memory = oracle.init(x, y)[1]
    memory, _ = jax.jit(lambda memory: jax.lax.scan(draw, memory, draws))(memory)
    for last, mean in (
        (memory.upper.last.x, memory.upper.mean.x),
        (memory.lower.last.gradient["a"], memory.lower.mean.gradient["a"]),
    ):
        assert last.dtype == mean.dtype == jnp.float32
        assert abs(np.mean(last, dtype=np.float64) - mean) <= 4 * eps
    assert memory.lower.last.gradient["b"].dtype == jnp.float16


def test_batches_must_tell_their_indices_and_other_oracles_do_not_mind():
    x, y, z = points(1)[0]
    _, memory = SABA.init(x, y)
    good = dbo.Batch(*(pick(samples, np.array([3])) for samples in ONE))
    with pytest.raises(
        TypeError, match=r"`batch.upper` must be an IndexedBatch.*got Samples"
    ):
        SABA.directions(None, x, y, z, memory, ONE)
    beyond = good._replace(lower=good.lower._replace(indices=jnp.array([8])))
    bare = dbo.Batch(good.upper.data, good.lower.data)

    @jax.jit
    def run(x, y, z):
        lost = SABA.directions(None, x, y, z, memory, beyond)[0]
        return lost, *(SOBA.directions(None, x, y, z, (), b)[0] for b in (good, bare))

    (d_x, d_y, _), seen, known = run(x, y, z)
    assert np.isnan([d_x, d_y]).all()
    jax.tree.map(np.testing.assert_array_equal, seen, known)
