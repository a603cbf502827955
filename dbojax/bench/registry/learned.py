"""What the runs have learned from a table: x by name, and the models."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from dbojax.base import Tree
from dbojax.bench._outcomes import Entries, Outcome
from dbojax.bench._predictor import Fitted, Split
from dbojax.bench.experiment import Experiment, seeds_of
from dbojax.bench.registry.problems import Problems
from dbojax.data import _scaling
from dbojax.data._source import origin_of
from dbojax.tasks.classification import _corrupted


def entries(problems: Problems, seeds: range) -> Entries | None:
    """Name the entries of x, if they belong to a table's features or rows."""
    kind = problems.family.entries
    if not kind or not problems.fits_table:
        return None
    source, rows, names = (
        problems.read.source,
        problems.read.rows,
        problems.read.features,
    )
    if kind == "strengths":
        return Entries(
            kind,
            {"feature": np.array(names, object)},
            [np.arange(len(names))] * len(seeds),
            shown=np.array(problems.read.shown, object),
        )
    origin: Any = origin_of(source)
    columns = {} if origin.files is None else {"file": _short(origin.files[rows])}
    labels = source.train.labels
    labels = np.array(source.classes, object)[labels] if source.classes else labels
    columns |= {"line": origin.lines[rows], "label": labels}
    places, replaced = [problems.split(seed)[0] for seed in seeds], None
    if share := problems.recipe.corruption:
        replaced = np.zeros(len(labels), int)
        for seed, own in zip(seeds, places, strict=True):
            train = problems._shards(seed).train
            replaced[own] += _corrupted(train, len(source.classes), share, seed)[1]
    return Entries(kind, columns, places, replaced)


def _short(files: Sequence[Path]) -> np.ndarray:
    return np.array([f"{file.parent.name}/{file.name}" for file in files], object)


def fitted(
    problems: Problems, e: Experiment, outcomes: Sequence[Outcome]
) -> Fitted | None:
    """Return the models of all runs, if they can predict for new rows of a table."""
    if not problems.fits_table or problems.widths is None or e.features or e.decoys:
        return None
    network: Any = problems.family.network
    origin: Any = origin_of(problems.read.source)
    layers = {
        outcome.name: [_layers(*network(x, y)) for x, y in outcome.solutions]
        for outcome in outcomes
    }
    lines = origin.lines[problems.read.rows]
    splits = [_split(problems, lines, seed) for seed in seeds_of(e)]
    classes = problems.read.source.classes
    return Fitted(origin.encoder, classes, problems.nodes, splits, layers)


def _split(problems: Problems, lines: np.ndarray, seed: int) -> Split:
    train, _, test = problems.split(seed)
    inputs, labels = problems.train.inputs[train], problems.train.labels[train]
    zero = np.zeros((1, inputs.shape[1]))
    scaling = _scaling.fit(inputs, True) if problems.family.scaled else (zero, zero + 1)
    target = np.array([labels.mean(), labels.std() or 1])
    return Split(
        *scaling, target, np.sort(lines[test if problems.test is None else []])
    )


def _layers(hidden: Tree, head: Tree) -> list[np.ndarray]:
    """Return the kernel and the bias of each layer of an MLP, and of its head."""
    if not isinstance(head, dict):  # no intercept
        head = {"kernel": head, "bias": np.zeros((1, head.shape[-1]))}
    layers = *(hidden[f"Dense_{k}"] for k in range(len(hidden))), head
    return [layer[name] for layer in layers for name in ("kernel", "bias")]
