"""Data mixture optimization with gradients through short training runs."""

import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._applications.metagradients.batches import Sampled, weighted
from dbojax._applications.metagradients.influence import rank_correlation
from dbojax._applications.metagradients.training import training
from dbojax._helpers import _check, _text
from dbojax.base import Tree
from dbojax.data import tables

_STEP = 0.5  # Kullback-Leibler divergence of the new weights from the old ones, in nats
_REPEATS = 4  # maximum number of epochs over a source in a run of the search
_GRADIENT = 3  # cost of a gradient, in training runs
_TRUSTED = 0.7  # smallest rank correlation of predictions that are ok
_ROWS = 512  # the report warns if the target has fewer examples


class Mixture(NamedTuple):
    """Mixture weights of the sources, and each source's effect on the target loss."""

    shares: dict[str, float]  # mixture weights: sampling probabilities that sum to 1
    loss: float  # held-out target loss after training with these weights
    before: float  # the same with the initial weights
    dropped: dict[str, float]  # predicted change of the loss without a source
    doubled: dict[str, float]  # the same if its initial weight is doubled
    checked: dict[str, float]  # changes without a source, measured by retraining
    correlation: float  # rank correlation of `checked` with `dropped`
    cost: int  # in training runs; a gradient counts as three
    ok: bool  # whether the report has no warning
    report: str

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield one record per source, the most useful one first."""
        for name in sorted(self.dropped, key=self.dropped.__getitem__, reverse=True):
            yield {
                "source": name,
                "share": self.shares[name],
                "dropped": self.dropped[name],
                "doubled": self.doubled[name],
                "checked": self.checked.get(name, ""),
            }

    def to_csv(self, path: str | os.PathLike) -> None:
        """Write one line per source."""
        rows = list(self.rows())
        _text.write_csv(path, [rows[0].keys(), *(row.values() for row in rows)])

    def plot(self, ax: Any = None) -> Any:
        """Draw the change of the loss without each source; return the axes."""
        import matplotlib.pyplot as plt

        rows = list(self.rows())[::-1]
        if ax is None:
            size = 6, 1 + len(rows) / 5
            ax = plt.subplots(figsize=size, layout="constrained")[1]
        labels = [f"{row['source']} ({row['share']:.1%})" for row in rows]
        labels = list(map(_text.for_figure, labels))
        ax.barh(labels, [row["dropped"] for row in rows], color="#0072B2")
        known = [i for i, row in enumerate(rows) if row["checked"] != ""]
        if known:
            true = [rows[i]["checked"] for i in known]
            ax.plot(true, known, "o", color="#D55E00", label="retrained")
            ax.legend(frameon=False)
        ax.set_xlabel("change of the target loss without the source")
        return ax


def mixture(
    losses: Callable[[Tree, Tree], jax.Array],
    optimizer: optax.GradientTransformation,
    sources: Mapping[str, Tree] | str | os.PathLike,
    target: Tree,
    start: Tree,
    *,
    steps: int,
    batch_size: int,
    budget: int = 10,
    check: int = 8,
    shares: Mapping[str, float] | None = None,
    seed: int = 0,
) -> Mixture:
    r"""Optimize the mixture weights of data sources for a target data set.

    One gradient through a short training run gives the sensitivity of the target loss
    to all mixture weights, where a regression needs more runs than there are sources.

    With the derivative :math:`s_i` of the loss with respect to :math:`\log p_i`, the
    weights :math:`p` follow the exponentiated gradient step

    .. math:: p_i \leftarrow p_i \exp(-c\, s_i / \sqrt{p_i}) / Z,

    where c sets the KL divergence of the new weights from the old ones to 0.5. If the
    loss does not decrease, c is reduced. No weight grows so far that a run would take
    more than four epochs over its source.

    Individual weights are not identifiable: one of two identical sources may get all
    of their weight. The value of a source that resembles no other is underestimated.

    Args:
        losses: ``(params, rows) -> (b,)``, one loss per example.
        optimizer: as for :func:`training`. With Adam set ``eps_root=1e-8``.
        sources: the examples of each source by name, as arrays (n, ...) or trees of
            them; or a directory with a file ``NAME.npy`` for each source.
        target: examples of the target distribution, ideally 1000 or more. Even rows
            select the weights, and odd rows are held out for evaluation.
        start: initial parameters. A small proxy model suffices.
        steps: number of steps of a training run.
        batch_size: examples per step.
        budget: cost of the search in training runs, at least 5. A gradient counts as
            three.
        check: number of leave-one-source-out training runs that validate the
            predictions.
        shares: initial mixture weights by name; uniform by default.
        seed: random seed of the batches.

    Returns:
        The weights, each source's effect, and a report. ``ok`` is False if retraining
        contradicts the predictions, or if the loss did not decrease.

    Examples:
        >>> losses = lambda params, rows: (params - rows) ** 2
        >>> rng = np.random.default_rng(0)
        >>> sources = {"near": rng.normal(1, 0.1, 99), "far": rng.normal(3, 0.1, 99)}
        >>> result = dbo.mixture(losses, optax.sgd(0.1), sources, np.ones(1024), 0.0,
        ...                      steps=30, batch_size=10, check=0)
        >>> result.shares["near"] > 0.9, result.loss < result.before
        (True, True)

    References:
        Liu et al. (2024), arXiv:2407.01492, RegMix, fit a regression to many runs.
    """
    draws = _Draws(_read(sources), batch_size, seed)
    names = list(draws.sources)
    first = _first_shares(names, shares)
    _check.that(
        budget >= 2 + _GRADIENT,
        f"`budget` must be >= 5, for two training runs and a gradient; got {budget}.",
    )
    target, rows = _read_target(target, next(iter(draws.sources.values())))
    trial = _Trial(losses, optimizer, draws, target, start, steps)
    begin = trial.train(first)
    slopes = trial.slopes(begin)
    best, cost = _search(trial, begin, slopes, budget, draws.largest_shares(steps))

    others = slopes.sum() - slopes
    dropped = -slopes + first / (1 - first) * others
    doubled = ((1 - first) * slopes - first * others) / (1 + first)
    chosen = _spread(dropped, check)
    true = []
    for i in chosen:
        without = np.where(np.arange(len(names)) == i, 0, first)
        true.append(trial.train(without / without.sum()).valid - begin.valid)
    correlation = rank_correlation(dropped[chosen], np.array(true))

    def by_name(values):
        return dict(zip(names, map(float, values), strict=True))

    result = Mixture(
        shares=by_name(best.shares),
        loss=best.test,
        before=begin.test,
        dropped=by_name(dropped),
        doubled=by_name(doubled),
        checked={names[i]: change for i, change in zip(chosen, true, strict=True)},
        correlation=correlation if len(chosen) > 2 else np.nan,
        cost=cost + len(chosen),
        ok=True,
        report="",
    )
    warnings = _warnings(result, rows)
    report = "\n".join([_summary(result, steps), *warnings])
    return result._replace(ok=not warnings, report=report)


def _read(sources: Any) -> Mapping[str, Tree]:
    """Return the sources by name; files of a directory are memory-mapped."""
    if isinstance(sources, str | os.PathLike):
        files = sorted(Path(sources).glob("*.npy"))
        message = (
            f"`sources` has no file `NAME.npy` in {str(sources)!r}. Write them with "
        )
        _check.that(bool(files), f"{message}`np.save(path, rows)`.")
        return {file.stem: np.load(file, mmap_mode="r") for file in files}
    good = isinstance(sources, Mapping) and len(sources) > 1
    _check.that(good, "`sources` must hold two sources or more, as `{name: rows}`.")
    return sources


def _read_target(target: Tree, source: list[tables.Part]) -> tuple[Tree, int]:
    """Return the target as arrays, and its number of rows."""
    parts, structure = tables.read(target, "target")
    shapes = [part.values.shape for part in parts]
    enough = bool(shapes) and all(shape and shape[0] > 1 for shape in shapes)
    _check.that(enough, f"`target` needs two rows or more; got shapes {shapes}.")
    rows = tables.count_rows(parts)
    tables.check_numbers(parts)
    for part, other in zip(parts, source, strict=False):
        tables.check_columns(part, other)
    return structure.unflatten(part.rows(slice(None)) for part in parts), rows


def _first_shares(names: list[str], shares: Mapping[str, float] | None) -> np.ndarray:
    if shares is None:
        return np.full(len(names), 1 / len(names))
    _check.that(
        set(shares) == set(names),
        f"`shares` must name all sources, {names}; got {list(shares)}.",
    )
    first = np.array([shares[name] for name in names], float)
    good = (first > 0).all() and np.isfinite(first).all()
    _check.that(good, f"`shares` must be > 0; got {dict(shares)}. Omit unused sources.")
    return first / first.sum()


class _Draws:
    """Batches of a mixture, as a function of the step.

    All mixtures use the same random numbers, so that they differ only in weights.
    """

    def __init__(self, sources: Mapping[str, Tree], batch_size: int, seed: int):
        read = {name: tables.read(rows, name) for name, rows in sources.items()}
        self.sources = {name: parts for name, (parts, _) in read.items()}
        structures = {structure for _, structure in read.values()}
        _check.that(
            len(structures) == 1, "All `sources` must be trees of one structure."
        )
        (self.structure,) = structures
        first = next(iter(self.sources.values()))
        for parts in self.sources.values():
            tables.check_numbers(parts)
            for part, other in zip(parts, first, strict=True):
                tables.check_columns(part, other)
        self.sizes = np.array(list(map(tables.count_rows, self.sources.values())))
        _check.that(self.sizes.all(), "Each of the `sources` needs a row.")
        self.first = np.cumsum(self.sizes) - self.sizes
        self.batch_size, self.seed = batch_size, seed
        self.shares = np.full(len(self.sizes), 1 / len(self.sizes))

    def __call__(self, step: int) -> Sampled:
        """Return the batch of a step; ``index`` counts the rows of all sources."""
        rng, size = np.random.default_rng([self.seed, step]), self.batch_size
        # `size * share` rows of each source, rounded up or down at random.
        ends = np.cumsum(self.shares)
        ends /= ends[-1]
        source = np.searchsorted(ends, (np.arange(size) + rng.random()) / size, "right")
        source = np.minimum(source, np.flatnonzero(self.shares)[-1])
        place = np.arange(size) - np.searchsorted(source, source)
        drawn = rng.random((len(self.sizes), size))[source, place]
        row = (drawn * self.sizes[source]).astype(int)
        by_source = [
            [part.rows(row[source == i]) for part in parts]
            for i, parts in enumerate(self.sources.values())
            if (source == i).any()
        ]
        arrays = [np.concatenate(rows) for rows in zip(*by_source, strict=True)]
        index = (self.first[source] + row).astype(np.int32)
        return Sampled(index, self.structure.unflatten(arrays))

    def groups(self) -> np.ndarray:
        """Return the number of each row's source."""
        return np.repeat(np.arange(len(self.sizes)), self.sizes)

    def largest_shares(self, steps: int) -> np.ndarray:
        """Return the largest weights that repeat examples only a few times."""
        return _REPEATS * self.sizes / (steps * self.batch_size)


class _Trained(NamedTuple):
    """A finished training run."""

    shares: np.ndarray
    valid: float  # validation loss, which selects the weights
    test: float  # held-out loss
    end: Tree  # parameters
    pull: Callable  # cotangent of the parameters -> that of the sources' weights


class _Trial:
    """Training runs that differ in their mixture weights."""

    def __init__(
        self,
        losses: Callable[[Tree, Tree], jax.Array],
        optimizer: optax.GradientTransformation,
        draws: _Draws,
        target: Tree,
        start: Tree,
        steps: int,
    ):
        self.draws, self.start = draws, start
        self.weights = jnp.ones(len(draws.sizes))
        self.run = training(weighted(losses, draws.groups()), optimizer, draws, steps)
        self.valid, self.test = (
            jax.tree.map(lambda leaf, half=half: jnp.asarray(leaf[half::2]), target)
            for half in (0, 1)
        )
        self.loss = jax.jit(lambda params, rows: losses(params, rows).mean())
        self.slope = jax.jit(jax.grad(self.loss))

    def train(self, shares: np.ndarray) -> _Trained:
        """Train with these shares."""
        self.draws.shares = shares
        end, pull = jax.vjp(lambda weights: self.run(weights, self.start), self.weights)
        valid, test = (float(self.loss(end, rows)) for rows in (self.valid, self.test))
        return _Trained(shares, valid, test, end, pull)

    def slopes(self, trained: _Trained) -> np.ndarray:
        """Return the derivatives of the loss in the logarithms of the shares."""
        self.draws.shares = trained.shares  # the backward pass draws the batches again
        (slopes,) = trained.pull(self.slope(trained.end, self.valid))
        return np.asarray(slopes, float)


def _search(
    trial: _Trial, best: _Trained, slopes: np.ndarray, budget: int, most: np.ndarray
) -> tuple[_Trained, int]:
    """Improve the shares until the budget is spent; also return what it cost."""
    size, cost = _STEP, 1 + _GRADIENT
    while cost < budget:
        way = -slopes / np.sqrt(np.maximum(best.shares, 1e-30))
        candidate, cost = trial.train(_moved(best.shares, way, size, most)), cost + 1
        if not candidate.valid < best.valid:
            size /= 4
            continue
        best = candidate
        if cost + _GRADIENT + 1 > budget:  # a gradient is of no use without a try
            break
        slopes, cost = trial.slopes(best), cost + _GRADIENT
    return best, cost


def _moved(
    shares: np.ndarray, way: np.ndarray, size: float, most: np.ndarray
) -> np.ndarray:
    """Multiply the shares by ``exp(c way)``, so that they diverge by ``size``."""
    way = (way - way.max()) / (np.ptp(way) + 1e-30)

    def moved(c):
        new = shares * np.exp(c * way)
        return new / new.sum()

    def divergence(new):
        ratio = np.maximum(new, 1e-30) / np.maximum(shares, 1e-30)
        return np.sum(new * np.log(ratio))

    low, high = 0.0, 1e3
    for _ in range(60):
        middle = (low + high) / 2
        if divergence(moved(middle)) > size:
            high = middle
        else:
            low = middle
    return _capped(moved(low), np.maximum(most, shares))


def _capped(shares: np.ndarray, most: np.ndarray) -> np.ndarray:
    """Cap the weights, and redistribute the excess to the other sources."""
    full = np.zeros(len(shares), bool)
    while (over := (shares > most) & ~full).any():
        full |= over
        rest = shares[~full].sum()
        if not rest:
            break
        shares = np.where(full, most, shares * (1 - most[full].sum()) / rest)
    return shares


def _spread(values: np.ndarray, count: int) -> np.ndarray:
    """Return positions of values from the smallest to the largest, evenly by rank."""
    ranks = np.linspace(0, len(values) - 1, min(count, len(values)))
    return np.argsort(values)[ranks.round().astype(int)]


def _summary(result: Mixture, steps: int) -> str:
    order = [_text.for_terminal(row["source"]) for row in result.rows()]
    count = min(3, len(order) // 2)
    lines = [
        f"Target loss: {result.before:.4g} with the initial weights, "
        f"{result.loss:.4g} with the optimized ones.",
        f"Most useful: {', '.join(order[:count])}. "
        f"Most harmful: {', '.join(order[::-1][:count])}.",
        f"Cost: {result.cost} training runs of {steps} steps.",
    ]
    if np.isfinite(result.correlation):
        lines.append(
            f"{len(result.checked)} leave-one-source-out runs agree with the "
            f"predictions at a rank correlation of {result.correlation:.2f}."
        )
    return "\n".join(lines)


def _warnings(result: Mixture, rows: int) -> list[str]:
    notes = []
    if result.correlation < _TRUSTED:
        notes.append(
            "Warning: the predictions do not hold. Lower the learning rate, and use a "
            "smooth activation."
        )
    if not result.loss < result.before:
        notes.append(
            "Warning: the held-out target loss did not decrease. Use more target "
            f"examples, or larger sources: none gets more than {_REPEATS} epochs."
        )
    if rows < _ROWS:
        notes.append(
            f"Warning: the target has only {rows} examples. Use {_ROWS} or more."
        )
    return notes
