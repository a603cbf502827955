"""The five systems on any data: each "+" form beside its tuned dense baseline."""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

from dbojax._helpers import _check
from dbojax.bench import presets
from dbojax.bench.experiment import NODES, Experiment
from dbojax.bench.registry import datasets

_FIXED = "title", "task", "methods", "sweep"


class Selection(NamedTuple):
    """The systems that suit a data set."""

    experiments: list[Experiment]
    left_out: list[str]  # a sentence for each other system


def selected(**options: Any) -> Selection:
    """Return the pairs of the default benchmark, with these fields of `Experiment`.

    ``graph`` and ``gamma`` apply to the pair that gossips, and ``model`` to the pairs
    that train a network.
    """
    for name in _FIXED:
        message = f"`--systems` has its own five experiments. Leave out `{name}`."
        _check.that(name not in options, message)
    given = Experiment(**options)
    has_classes = datasets.read(given).source.train.num_classes > 0
    if datasets.natural_clients(given):
        options = {"nodes": NODES} | options  # the default, which the clients replace
    selection = Selection([], [])
    for pair, default in zip(presets.PAIRS, presets.SYSTEMS, strict=True):
        if default.task == "distillation" and not has_classes:
            selection.left_out.append(
                f"{pair.title} is left out: its task distills an example for each "
                "class, and the label is a number."
            )
            continue
        own = options | {"title": pair.title, "methods": (pair.dense, pair.plus)}
        if not pair.gossips:
            own |= {"graph": None, "gamma": None}
        if default.model in (None, "linear"):
            own["model"] = default.model
        selection.experiments.append(dataclasses.replace(default, **own))
    return selection
