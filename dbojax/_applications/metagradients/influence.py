"""Data attribution: influence scores, and their validation by retraining."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._applications.metagradients import replay
from dbojax._applications.metagradients.cost import tests_at_once
from dbojax._applications.metagradients.replay import LOST, all_finite
from dbojax._applications.metagradients.training import Training
from dbojax._helpers import _check, _trees, _warnings
from dbojax.base import Tree

_GROWTH = 30  # healthy runs amplify changes of the initial parameters less than this


def influence(
    train: Callable, metrics: Callable, x: Tree, params: Tree, chunk: int = 16
) -> Tree:
    r"""Compute influence scores: the Jacobian of test metrics through training.

    .. math:: S_{ij} = \frac{\partial m_i(\theta_T)}{\partial x_j}

    With sample weights as x and test losses as metrics, a positive score means that
    upweighting the sample increases the test loss. ``scores @ (new - weights)``
    predicts the change of the losses after retraining with new weights;
    :func:`retrain_check` validates this prediction.

    Args:
        train: a training run from :func:`training`.
        metrics: ``params -> (tests,)``, e.g. one loss per test sample.
        x: the first argument of ``train``, e.g. sample weights of one.
        params: initial parameters.
        chunk: maximum number of tests per backward pass; it is reduced if device memory
            is too small. All chunks share one forward pass.

    Returns:
        A tree like x, with leaves (tests, ...) on the host, as from ``jax.jacrev``.
        Samples that are never drawn have score 0.

    Examples:
        >>> losses = lambda params, data: (params - data) ** 2 / 2
        >>> batches = dbo.epochs(np.array([0.0, 1.0]), batch_size=2, epochs=1)
        >>> train = dbo.training(dbo.weighted(losses), optax.sgd(1.0), batches)
        >>> test = lambda params: losses(params, jnp.array([0.5, 2.0]))
        >>> dbo.influence(train, test, jnp.ones(2), 0.5).tolist()
        [[0.0, 0.0], [0.375, -0.375]]
    """
    if isinstance(train, Training):
        run, x, params = train.ready(x, params)
        trained = replay.forward(run, x, params, keep=True)
        end, pull = trained.end, functools.partial(replay.backward, trained)
        values, head = _metrics(metrics, params, end, train)
        chunk = tests_at_once(run, x, params, _equal(len(values), chunk))
    else:  # a function that calls a training run
        end, pull_one = jax.vjp(train, x, params)
        pull = jax.vmap(pull_one)
        values, head = _metrics(metrics, params, end, train)
    tests = len(values)
    # Chunks of equal size share a program; rows beyond the last test are zero.
    size = _equal(tests, chunk)
    rows = jnp.eye(_trees.ceil_div(tests, size) * size, tests, dtype=values.dtype)

    def part(rows):
        (last,) = jax.vmap(head)(rows)
        norms = jax.vmap(_trees.norm)
        before = norms(last)  # `pull` donates its argument
        of_x, first = pull(last)
        return of_x, norms(first) / (before + 1e-30)

    starts = range(0, tests, size)
    chunks = [jax.device_get(part(rows[start : start + size])) for start in starts]
    scores, growth = jax.tree.map(lambda *parts: np.concatenate(parts)[:tests], *chunks)
    unstable = growth.max() > _GROWTH
    if unstable and (cause := _large_column(train)):
        raise ValueError(
            f"{cause} Training was unstable: it amplified changes of the initial "
            f"parameters {growth.max():.0e} times, so the scores would be meaningless."
        )
    if not any(map(np.any, jax.tree.leaves(scores))):
        advice = _large_column(train) or (
            "If inputs are large, divide them by their standard deviation."
        )
        message = f"All scores are zero: no sample changes the metrics. {advice}"
        _warnings.warn(message)
    return scores


def _equal(tests: int, most: int) -> int:
    """Return the size of as few equal parts as possible, of at most ``most`` tests."""
    return _trees.ceil_div(tests, _trees.ceil_div(tests, most))


def _metrics(
    metrics: Callable, start: Tree, end: Tree, train: Callable
) -> tuple[Any, Callable]:
    """Return the metrics of the trained parameters, and their derivative."""
    try:
        values, head = jax.vjp(metrics, end)
    except jax.errors.TracerArrayConversionError as error:
        raise ValueError(
            "`metrics` must be traceable by JAX. Convert pandas or SciPy tables with "
            "`.to_numpy()` or `.toarray()`."
        ) from error
    shape = getattr(values, "shape", ())
    message = (
        f"`metrics(params)` must return one value per test, shape (tests,); got {shape}"
        ". For a single value use `jax.grad`."
    )
    _check.that(len(shape) == 1, message)
    advice = _large_column(train) or LOST
    # A function around a training run may return other parameters than it takes.
    before, after = (jax.tree.flatten(jax.tree.map(jnp.shape, t)) for t in (start, end))
    message = f"The trained parameters are not finite. {advice}"
    _check.that(
        all_finite(_trees.difference(end, start) if before == after else end), message
    )
    bad = np.flatnonzero(~np.isfinite(values))
    message = (
        f"`metrics(params)` must be finite; got {values}. Check the data of tests "
        f"{bad[:5].tolist()} for missing values and out-of-range labels."
    )
    _check.that(not len(bad), message)
    return values, head


def _large_column(train: Callable) -> str | None:
    """Name the largest column of the training data, if it needs to be scaled."""
    return train.data.large_column() if isinstance(train, Training) else None


class Check(NamedTuple):
    """Predicted and measured effects of removing training samples."""

    correlation: float  # rank correlation over the runs, mean over the metrics
    error: float  # standard error of that mean; NaN for a single metric
    predicted: np.ndarray  # (runs, tests), changes of the metrics
    retrained: np.ndarray  # (runs, tests)


def retrain_check(
    train: Callable,
    metrics: Callable,
    scores: np.ndarray | jax.Array,
    weights: np.ndarray | jax.Array,
    params: Tree,
    drop: float | int | Sequence[Any] = 0.01,
    runs: int = 10,
    seed: int = 0,
) -> Check:
    """Validate influence scores by removing random samples and retraining.

    The result is the linear datamodeling score (LDS), a rank correlation. Above 0.9,
    individual scores are reliable; from 0.5 to 0.9, only sums over many samples are.
    Below 0.5, train with a smooth activation, centered inputs, a lower learning rate
    with warmup and decay, and ``eps_root=1e-8`` in Adam.

    Args:
        train: a training run from :func:`training`.
        metrics: ``params -> (tests,)``.
        scores: (tests, n), from :func:`influence`.
        weights: (n,), as in :func:`influence`.
        params: initial parameters.
        drop: samples to remove in each run: a fraction (float), a count (integer), or a
            list with the indices of each run.
        runs: number of retraining runs, in addition to one on all samples. A list for
            ``drop`` determines it.
        seed: random seed of the removed samples.

    Returns:
        The correlation, its standard error, and all changes. A metric whose true or
        predicted changes are all equal counts as correlation 0. If a change is NaN, so
        is the correlation.
    """
    weights, scores = np.asarray(weights), np.asarray(scores)
    groups = drop if isinstance(drop, Sequence) else None
    runs = runs if groups is None else len(groups)
    good = scores.ndim == 2 and scores.shape[1:] == weights.shape and runs > 2
    message = (
        f"`scores` need shape (tests, n), and `weights` shape (n,); got {scores.shape} "
        f"and {weights.shape}. A rank correlation needs 3 runs or more; got {runs}."
    )
    _check.that(good, message)
    if groups is None:
        groups = _drawn(drop, runs, np.flatnonzero(weights), seed)
    before = np.asarray(metrics(train(weights, params)))
    predicted, retrained = [], []
    for group in groups:
        new = weights.copy()
        new[group] = 0
        predicted.append(scores @ (new - weights))
        retrained.append(np.asarray(metrics(train(new, params))) - before)
    predicted, retrained = np.stack(predicted), np.stack(retrained)
    by_test = list(map(rank_correlation, predicted.T, retrained.T, strict=True))
    error = np.std(by_test) / np.sqrt(len(by_test)) if len(by_test) > 1 else np.nan
    return Check(float(np.mean(by_test)), float(error), predicted, retrained)


def _drawn(drop: Any, runs: int, present: np.ndarray, seed: int) -> list[np.ndarray]:
    """Draw the samples that each run leaves out."""
    share = drop * len(present) if isinstance(drop, float) else drop
    count = max(1, round(share))
    message = (
        f"`drop={drop}` leaves out all {len(present)} samples. The integer 1 leaves "
        "out one."
    )
    _check.that(count < len(present), message)
    generator = np.random.default_rng(seed)
    return [generator.choice(present, count, replace=False) for _ in range(runs)]


def rank_correlation(a: np.ndarray, b: np.ndarray) -> float:
    """Return Spearman's correlation; equal values share their mean rank.

    NaN if a value is not finite, and 0 if all values of a or b are equal.
    """

    def ranks(values):
        _, place, counts = np.unique(values, return_inverse=True, return_counts=True)
        return (np.cumsum(counts) - (counts - 1) / 2)[place] - (len(values) + 1) / 2

    if not (np.isfinite(a).all() and np.isfinite(b).all()):
        return np.nan
    a, b = ranks(a), ranks(b)
    scale = np.sqrt((a @ a) * (b @ b))
    return float(a @ b / scale) if scale > 0 else 0.0
