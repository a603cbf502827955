"""The tasks: closed forms against calculus, losses against loops over samples."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.sparse

import dbojax as dbo
from dbojax import data
from dbojax.tasks import classification, representation

D, C = 4, 3


def normal(*shape, seed=7):
    return np.random.default_rng(seed).normal(size=shape)


def blobs():
    """Three classes on four nodes, in shares of different size."""
    labels = np.arange(90) % C
    inputs = normal(90, D) + labels[:, None]

    def partition(labels, n, rng):
        return data.split_dirichlet(labels, n, 0.5, rng)

    dataset = data.Dataset(inputs, labels, C, "blobs")
    return data.distribute(dataset, n=4, partition=partition)


SHARDS = blobs()


def at(tree, i):
    """In NumPy, so that no slice is compiled."""
    return jax.tree.map(lambda leaf: np.asarray(leaf)[i], tree)


def mean_of(objective, x, y, stacked):
    return jnp.mean(jax.vmap(objective, (None, None, 0))(x, y, stacked))


# --- quadratics ----------------------------------------------------------------------


def test_the_default_quadratic_is_the_recorded_one():
    task = dbo.tasks.quadratic()
    a, b, c = map(np.asarray, task.batch.lower)
    sums = [leaf.sum() for leaf in (a, b, c, np.asarray(task.batch.upper))]
    golden = [955.3973574918, 34.4055987222, 48.9863084080, -143.0756448231]
    np.testing.assert_allclose(sums, golden, atol=5e-10, rtol=0)
    local, mean = np.linalg.eigvalsh(a), np.linalg.eigvalsh(a.mean(0))
    found = [mean[0], local.min(), local.max(), np.linalg.norm(task.exact.x_star)]
    np.testing.assert_allclose(found, [0.745133, 0.5, 8.923183, 7.100418], atol=5e-7)


@pytest.mark.parametrize("make", [dbo.tasks.quadratic, dbo.tasks.worker_quadratic])
def test_closed_forms_agree_with_calculus(make):
    task = make(n=4)

    @jax.jit
    def numbers(x):
        y = task.exact.solution(x)
        slope = jax.grad(mean_of, 2)(task.problem.lower, x, y, task.batch.lower)
        mean = mean_of(task.problem.upper, x, y, task.batch.upper)
        value, by_calculus = jax.value_and_grad(task.exact.value)(x)
        slopes = task.exact.hypergradient(x), by_calculus
        start = dbo.replicate((task.exact.x_star, task.y0), task.n)
        end = task.evaluate(SimpleNamespace(x=start[0], y=start[1]))
        return slope, (value, mean), slopes, end["hypergrad_true"]

    slope, values, slopes, end = numbers(normal(*task.x0.shape))
    assert np.linalg.norm(slope) < 1e-11
    np.testing.assert_allclose(*values, rtol=1e-12)
    np.testing.assert_allclose(*slopes, rtol=1e-10)
    assert end < 1e-12
    if make is dbo.tasks.quadratic:
        equal = make(n=4, equal=True)
        assert np.ptp(equal.batch.lower.a, 0).max() == 0
        np.testing.assert_allclose(equal.exact.x_star, task.exact.x_star, rtol=1e-9)


def test_tasks_have_the_precision_of_jax():
    with jax.enable_x64(False):
        task = dbo.tasks.quadratic(n=2, dx=3, dy=4)
        leaves = jax.tree.leaves((task.batch, task.x0, task.y0, task.exact.x_star))
    assert {leaf.dtype for leaf in leaves} == {jnp.dtype("float32")}
    task = dbo.tasks.hyper_representation(SHARDS)
    leaves = jax.tree.leaves((task.x0, task.y0, task.batch.lower.inputs))
    assert {leaf.dtype for leaf in leaves} == {jnp.dtype("float64")}


# --- classification ------------------------------------------------------------------


def written_losses(logits, samples):
    """Cross-entropy of each sample without padding, one by one."""
    pairs = zip(np.asarray(logits), samples.labels, strict=True)
    losses = np.array([np.log(np.exp(row).sum()) - row[k] for row, k in pairs])
    return losses[samples.mask]


def written_tuning(x, y, samples):
    penalty = sum(np.exp(x[q]) * y[q, p] ** 2 for q in range(D) for p in range(C))
    return written_losses(samples.inputs @ y, samples).mean() + 0.7 / (C * D) * penalty


def written_cleaning(x, y, samples):
    weights = 1 / (1 + np.exp(-x[samples.ids[samples.mask]]))
    losses = written_losses(samples.inputs @ y, samples)
    return np.mean(weights * losses) + 0.7 * (y**2).sum()


def written_representation(x, y, samples):
    hidden = samples.inputs
    for layer in x:
        hidden = np.maximum(hidden @ layer["kernel"] + layer["bias"], 0)
    losses = written_losses(hidden @ y["kernel"] + y["bias"], samples)
    return losses.mean() + 0.35 * sum((leaf**2).sum() for leaf in y.values())


def of_dense_layers(shards, ridge):
    backbone = representation.dense(D, (5, 3))
    return dbo.tasks.hyper_representation(shards, backbone, ridge)


WRITTEN = {
    "coefficient_tuning": (dbo.tasks.coefficient_tuning, written_tuning),
    "hyper_cleaning": (dbo.tasks.hyper_cleaning, written_cleaning),
    "hyper_representation": (of_dense_layers, written_representation),
}


@pytest.mark.parametrize("name", WRITTEN)
def test_objectives_equal_loops_and_ignore_padding(name):
    make, written = WRITTEN[name]
    task = make(SHARDS, ridge=0.7)
    masks = np.asarray(SHARDS.train.mask).sum(1)
    one = at(task.batch.lower, int(np.argmin(np.where(masks, masks, 99))))
    assert 0 < one.mask.sum() < one.mask.size, "the case needs padding"
    other = one._replace(inputs=np.where(one.mask[:, None], one.inputs, 1e3))
    none = one._replace(mask=np.zeros_like(one.mask))
    start = at((task.x0, task.y0), ...)
    x, y = jax.tree.map(lambda v: v + normal(*v.shape), start)
    lower = jax.jit(jax.value_and_grad(task.problem.lower, (0, 1)))
    value, slopes = lower(x, y, one)
    np.testing.assert_allclose(value, written(x, y, one), rtol=1e-10)
    again = jax.tree.leaves(lower(x, y, other)[1])
    for a, b in zip(jax.tree.leaves(slopes), again, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-10, atol=1e-14)
    upper = jax.jit(jax.value_and_grad(task.problem.upper, 1))
    value, slope = upper(x, y, none)  # a node without samples
    assert value == 0
    assert not any(np.asarray(leaf).any() for leaf in jax.tree.leaves(slope))


def test_scores_are_those_of_the_node_means_for_each_seed():
    task = dbo.tasks.coefficient_tuning(SHARDS)
    x, y = normal(3, task.n, D), normal(3, task.n, D, C)

    def evaluate(x, y):
        return task.evaluate(SimpleNamespace(x=x, y=y))

    found = jax.jit(jax.vmap(evaluate))(x, y)
    assert set(found) == {"validation_loss", "test_loss", "test_accuracy"}
    test = at(task.test, ...)
    for seed in range(3):
        logits = test.inputs @ y[seed].mean(0)
        loss = written_losses(logits, test).mean()
        np.testing.assert_allclose(found["test_loss"][seed], loss, rtol=1e-12)
        right = (logits.argmax(1) == test.labels)[test.mask].mean()
        np.testing.assert_allclose(found["test_accuracy"][seed], right, rtol=1e-12)


def test_labels_are_replaced_at_the_promised_rate():
    clean = data.distribute(data.digits(), n=10)
    kept = np.asarray(clean.train.mask)
    for make in (dbo.tasks.hyper_cleaning, dbo.tasks.coefficient_tuning):
        noisy, again = (make(clean, corruption=0.5, seed=4).batch for _ in range(2))
        changed = np.asarray(noisy.lower.labels != clean.train.labels)
        assert not changed[~kept].any()
        # A random label is the true one once in ten times.
        rate, m = 0.45, kept.sum()
        assert abs(changed[kept].mean() - rate) < 5 * np.sqrt(rate * (1 - rate) / m)
        np.testing.assert_array_equal(noisy.upper.labels, clean.validation.labels)
        np.testing.assert_array_equal(noisy.lower.labels, again.lower.labels)


def test_every_sample_has_a_weight_of_its_own():
    task = dbo.tasks.hyper_cleaning(SHARDS)
    whole = at(task.batch.lower, ...)
    assert whole.ids[whole.mask].tolist() == list(range(task.x0.size))
    batch = jax.jit(task.sampler(4))(jax.random.key(1), 2).lower
    slope = jax.jit(jax.grad(task.problem.lower))
    for i in range(task.n):
        one = at(batch, i)
        moved = np.flatnonzero(slope(task.x0, task.y0 + 0.1, one))
        assert moved.tolist() == sorted(one.ids[one.mask].tolist())
        for row, sample in zip(one.inputs[one.mask], one.ids[one.mask], strict=True):
            there = (whole.ids[i] == sample) & whole.mask[i]
            np.testing.assert_array_equal(row[None], whole.inputs[i][there])


def test_auc_counts_pairs():
    values = np.round(3 * normal(40))
    low, high = values[:13], values[13:]
    pairs = [(a < b) + 0.5 * (a == b) for a in low for b in high]
    np.testing.assert_allclose(classification.auc(low, high), np.mean(pairs))
    assert classification.auc(low[:0], high) == 0.5


def test_the_first_hypergradient_separates_wrong_labels_from_right_ones():
    labels = np.arange(600) % C
    inputs = normal(600, D) + 4 * np.eye(C, D)[labels]
    shards = data.distribute(data.Dataset(inputs, labels, C, "clusters"), n=4)
    task = dbo.tasks.hyper_cleaning(shards, corruption=0.5, ridge=0.01)

    def lower(x, y):
        return mean_of(task.problem.lower, x, y.reshape(D, C), task.batch.lower)

    def upper(y):
        return mean_of(task.problem.upper, task.x0, y.reshape(D, C), task.batch.upper)

    @jax.jit
    def recoveries(x):
        curvature, slope = jax.hessian(lower, 1), jax.grad(lower, 1)

        def newton(_, y):
            return y - jnp.linalg.solve(curvature(x, y), slope(x, y))

        y = jax.lax.fori_loop(0, 10, newton, jnp.zeros(D * C))
        z = jnp.linalg.solve(curvature(x, y), jax.grad(upper)(y))
        after = 1e3 * jax.grad(lambda x: slope(x, y) @ z)(
            x
        )  # against the hypergradient
        y = y.reshape(1, D, C)
        ends = (task.evaluate(SimpleNamespace(x=x[None], y=y)) for x in (x, after))
        return [end["recovery"] for end in ends]

    before, after = recoveries(task.x0)
    np.testing.assert_allclose(before, 0.5, rtol=1e-12)
    assert after > 0.9


def test_the_lower_level_learns_the_digits():
    task = dbo.tasks.coefficient_tuning()

    def descend(y, _):
        slope = jax.grad(mean_of, 2)(
            task.problem.lower, task.x0 - 2, y, task.batch.lower
        )
        return y - 0.5 * slope, None

    @jax.jit
    def learn(y):
        y = jax.lax.scan(descend, y, length=150)[0]
        return task.evaluate(SimpleNamespace(x=task.x0[None], y=y[None]))

    assert learn(task.y0)["test_accuracy"] > 0.9


def test_a_sub_model_is_the_network_with_zeros():
    backbone = representation.dense(D, (6, 4))
    x = jax.tree.map(lambda v: v + 0.3, backbone.init(jax.random.key(0)))
    (first, second), units = at(x, ...), np.array([4, 0, 1])
    assert backbone.x[0] == {"kernel": "_ h0", "bias": "h0"}
    smaller = [
        {"kernel": first["kernel"][:, units], "bias": first["bias"][units]},
        {**second, "kernel": second["kernel"][units]},
    ]
    kept = np.isin(np.arange(6), units)
    silent = [jax.tree.map(lambda v: v * kept, first), second]
    inputs = normal(5, D)
    found, wanted = (backbone.features(v, inputs) for v in (smaller, silent))
    np.testing.assert_allclose(found, wanted, rtol=1e-12)


def test_messages():
    for make in (dbo.tasks.coefficient_tuning, dbo.tasks.hyper_cleaning):
        with pytest.raises(ValueError, match="`ridge` must be > 0; got 0"):
            make(SHARDS, ridge=0.0)
        with pytest.raises(ValueError, match=r"in \[0, 1\]; got 1.5"):
            make(SHARDS, corruption=1.5)
    with pytest.raises(ValueError, match=r"Pass `task\.batch`"):
        dbo.tasks.quadratic().sampler(8)


def test_the_accuracy_of_nan_is_nan():
    samples = data.Samples(None, jnp.array([0, 1, 0]), jnp.array([True, True, False]))
    logits = jnp.array([[2.0, -jnp.inf], [0.0, 1.0], [jnp.nan, 1.0]])
    assert classification.accuracy(logits, samples) == 1  # padding does not count
    assert jnp.isnan(classification.accuracy(logits.at[1, 0].set(jnp.nan), samples))


def test_centering_uses_the_real_training_samples_for_all_parts():
    task = dbo.tasks.supervised(SHARDS, centered=True)
    real = np.asarray(SHARDS.train.mask, bool)
    assert not real.all()
    raw = np.asarray(SHARDS.train.inputs)[real]
    for found, given in (task.batch.lower, SHARDS.train), (task.test, SHARDS.test):
        expected = (np.asarray(given.inputs) - raw.mean()) / raw.std()
        np.testing.assert_allclose(found.inputs, expected, atol=1e-6)


def test_sparse_rows_are_not_centered():
    rows = scipy.sparse.random(90, D, 0.5, "csr", rng=np.random.default_rng(0))
    shards = data.distribute(data.Dataset(rows, np.arange(90) % C, C, "rows"), n=2)
    with pytest.raises(ValueError, match="`centered` would fill sparse rows"):
        dbo.tasks.supervised(shards, centered=True)


def test_a_random_head_fills_pytorchs_interval_and_follows_the_seed():
    def entries(**options):
        head = dbo.tasks.supervised(SHARDS, **options).y0["head"]
        return np.concatenate([np.ravel(leaf) for leaf in head.values()])

    first, again, other = (entries(random_head=True, seed=s) for s in (0, 0, 1))
    assert not entries().any()
    assert -(D**-0.5) <= first.min() < -0.3 < 0.3 < first.max() <= D**-0.5
    assert (first == again).all()
    assert (first != other).all()


def test_scores_and_logged_losses_are_those_of_the_solution(key):
    """x stays 0, so y*(x) is 0. The y of a penalty method is pulled to the target."""
    problem = dbo.Problem(lambda x, y, t: (y - t) ** 2, lambda x, y, t: (y - x) ** 2)
    task = dbo.tasks.from_problem(problem, 0.0, 1.0, jnp.full(2, 3.0))
    sizes = {"upper_step": 1e-12, "lower_step": 0.1, "penalty": 1.0}
    method = dbo.algorithms.c2dfb(problem, graph=dbo.topology.ring(2), **sizes)
    state = method.init(*dbo.replicate((task.x0, task.y0), 2))
    state, history = dbo.run(method, key, state, task.batch, 20)
    assert state.y[0] == pytest.approx(1.5, abs=0.01)
    scores = task.evaluate(method.solution(state))
    np.testing.assert_allclose(
        [scores["validation_loss"], history["upper"][-1]], 9, 1e-3
    )
    with pytest.raises(ValueError, match=r"task\.evaluate\(method\.solution\(state"):
        task.evaluate(state)
