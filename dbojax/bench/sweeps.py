"""Expand a sweep into experiments, and give all experiments different titles."""

import dataclasses
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from dbojax._helpers import _check
from dbojax.bench import _names
from dbojax.bench.experiment import Experiment, options

# These options change what is compared or shown, and not the setting of a comparison.
_FIXED = "title", "methods", "seeds", "controls", "goal", "search", "jobs", "ignore"
_FIXED += "true_scores", "shard_nodes"


def expanded(experiment: Experiment) -> Iterator[tuple[dict[str, Any], Experiment]]:
    """Yield the swept values as they are shown, and the experiment with them."""
    sweep = {k.replace("-", "_"): v for k, v in experiment.sweep.items()}
    fields = {field.name for field in options()}
    for name in sweep.keys() & set(_FIXED):
        raise ValueError(f"`sweep` cannot vary `{name}`.")
    axes = [_named(name, values, name in fields) for name, values in sweep.items()]
    for point in itertools.product(*axes):
        shown = {name: pair[0] for name, pair in zip(sweep, point, strict=True)}
        values = {name: pair[1] for name, pair in zip(sweep, point, strict=True)}
        changes = {name: values.pop(name) for name in sweep if name in fields}
        keywords = {**experiment.keywords, **values}
        yield (
            shown,
            dataclasses.replace(experiment, **changes, keywords=keywords, sweep={}),
        )


def recorded(experiment: Experiment, points: Sequence[Experiment]) -> Experiment:
    """Return a sweep with the resolved defaults that all its points share."""
    swept = {name.replace("-", "_") for name in experiment.sweep}
    fields = shared([each.as_dict() for each in points]).keys() - swept
    unset = fields - (experiment.as_dict().keys() - {"task"}) - {"keywords"}
    keywords = shared([each.as_dict().get("keywords", {}) for each in points])
    return dataclasses.replace(
        experiment,
        **{name: getattr(points[0], name) for name in unset},
        keywords={**experiment.keywords}
        | {k: points[0].keywords[k] for k in keywords if k not in swept},
    )


def shared(fields: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the items that all mappings have."""
    return {k: v for k, v in fields[0].items() if all(f.get(k) == v for f in fields)}


def _named(kind: str, values: Any, is_option: bool) -> list[tuple[Any, Any]]:
    """Return each value as it is shown, and as the experiment takes it."""
    names = values if isinstance(values, Mapping) else itertools.repeat(None)
    values = values.values() if isinstance(values, Mapping) else values
    pairs = []
    for number, (name, value) in enumerate(zip(names, values, strict=False), 1):
        value = value.item() if isinstance(value, np.generic) else value
        if isinstance(value, int | float | str | None):
            plain = _names.name_of(value) if isinstance(value, str) else value
            pairs.append((plain if name is None else name, value))
        elif kind in ("capacities", "split"):
            pairs.append((name or ", ".join(map(str, value)), value))
        else:
            name = f"{kind} {number}" if name is None else name
            named = _names.Named(str(name), value) if is_option else value
            pairs.append((name, named))
    shown = [name for name, _ in pairs]
    _check.that(len(set(shown)) == len(shown), f"`sweep` repeats a value of `{kind}`.")
    return pairs


def differences(titles: Sequence[str], experiments: Sequence[Experiment]) -> list[str]:
    """Return for each experiment what tells it from the others with its title."""
    fields = [each.as_dict() for each in experiments]
    found = []
    for number, (title, own) in enumerate(zip(titles, fields, strict=True)):
        peers = [f for t, f in zip(titles, fields, strict=True) if t == title]
        differing = [
            f"{name.replace('_', ' ')} {value}"
            for name, value in own.items()
            if isinstance(value, int | float | str)
            and any(peer.get(name) != value for peer in peers)
        ]
        found.append(", ".join(differing))
        if (title, found[-1]) in zip(titles, found[:-1], strict=False):
            found[-1] = ", ".join([*differing, f"experiment {number + 1}"])
    return found
