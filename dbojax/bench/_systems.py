"""The five systems on any data: each "+" form beside its tuned dense baseline."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from dbojax._helpers import _check
from dbojax.bench import presets
from dbojax.bench.experiment import NODES, Experiment
from dbojax.bench.registry import datasets

_FIXED = "title", "task", "methods", "sweep"


def selected(**options: Any) -> list[Experiment]:
    """Return the pairs of the default benchmark, with these fields of `Experiment`.

    ``graph`` and ``gamma`` apply to the pair that gossips, and ``model`` to the pairs
    that train a network.
    """
    for name in _FIXED:
        message = f"`--systems` has its own five experiments. Leave out `{name}`."
        _check.that(name not in options, message)
    message = "`--systems` compares with dense baselines. Leave out `messages`."
    _check.that("messages" not in options, message)
    given = Experiment(**options)
    has_classes = datasets.read(given).source.train.num_classes > 0
    if datasets.natural_clients(given):
        options = {"nodes": NODES} | options  # the default, which the clients replace
    options = {"center": None, "hold_out": None} | options  # the tasks' defaults
    experiments = []
    for pair, default in zip(presets.PAIRS, presets.SYSTEMS, strict=True):
        if default.task == "linear_distillation" and not has_classes:
            continue
        own = options | {"title": pair.title, "methods": (pair.dense, pair.plus)}
        if not pair.gossips:
            own |= {"graph": None, "gamma": None}
        if default.model in (None, "linear"):
            own["model"] = default.model
        experiments.append(dataclasses.replace(default, **own))
    return experiments


def left_out(experiments: Sequence[Experiment]) -> list[str]:
    """Return a sentence for each system that `selected` has left out."""
    titles = {each.title for each in experiments}
    cause = "its task needs classes, and the label is a number"
    absent = (pair.title for pair in presets.PAIRS if pair.title not in titles)
    return [f"{title} is left out: {cause}." for title in absent]
