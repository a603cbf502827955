"""The default benchmark, and step sizes that tuning found for some experiments."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import NamedTuple

from dbojax.bench import _earlier
from dbojax.bench.experiment import Experiment
from dbojax.bench.registry.tasks import TASKS

# These `step_sizes` are from `dbojax bench --tune auto`. Near the limit of stability,
# a search depends on rounding, so another one can end elsewhere. They hold only for
# this protocol, which therefore does not follow the defaults.
_tuned = functools.partial(Experiment, tune="auto", center="none", hold_out=0)
_TUNED_SYSTEMS = (
    _tuned(
        title="C²DFB",
        task="cleaning",
        methods=("c2dfb", "c2dfb+none", "c2dfb_plus"),
        steps=60,
        step_sizes={
            "c2dfb": (10000.0, 0.316),
            "c2dfb+none": (10000.0, 0.316),
            "frozen c2dfb": (0.0, 0.316),
        },
    ),
    _tuned(
        title="C-SOBA, CM-SOBA, EF-SOBA",
        task="representation",
        model="mlp:32",
        methods=("c_soba", "cm_soba", "ef_soba", "soba", "ef_soba_plus"),
        batch_size=32,
        steps=300,
        step_sizes={
            "c_soba": (0.1, 0.1),
            "cm_soba": (0.316, 0.1),
            "ef_soba": (3.16, 0.0316),
            "soba": (3.16, 0.316),
            "frozen c_soba": (0.0, 1.0),
        },
    ),
    _tuned(
        title="RABO, RAFBO",
        task="representation",
        model="mlp:32",
        methods=("rabo", "rafbo", "rabo_full", "rafbo_full", "rafbo_plus_both"),
        capacities=(1.0, 0.5, 0.5, 0.5, 0.5),
        partition="iid",
        batch_size=32,
        steps=60,
        step_sizes={
            "rabo": (31.6, 0.01),
            "rafbo": (316.0, 0.00316),
            "rabo_full": (100.0, 0.00316),
            "rafbo_full": (31.6, 0.0316),
            "rafbo_plus": (31.6, 0.0316),
            "rafbo_plus_both": (100.0, 0.01),
            "frozen rabo": (0.0, 1.0),
        },
    ),
    _tuned(
        title="(FG)²U",
        task="linear_distillation",
        model="linear",
        methods=(
            "fg2u",
            "unrolled",
            "fg2u_plus_both",
            "unrolled_both",
            "unrolled_alone",
        ),
        nodes=4,
        steps=100,
        center=None,  # this task's defaults are the protocol
        hold_out=None,
        step_sizes={
            "fg2u": (0.1, 3.16),
            "unrolled": (0.1, 3.16),
            "fg2u_plus_both": (0.1, 3.16),
            "unrolled_both": (0.1, 3.16),
            # As for `unrolled`. A lone node's errors are so confident that a search
            # by the validation loss prefers a model that hardly learns.
            "unrolled_alone": (0.1, 3.16),
        },
    ),
    _tuned(
        title="CD-Adam",
        task="classification",
        model="mlp:32",
        methods=("cd_adam", "amsgrad", "cd_adam_plus"),
        batch_size=32,
        steps=400,
        step_sizes={
            "cd_adam": (0.0, 0.01),
            "amsgrad": (0.0, 0.1),
            "cd_adam_plus": (0.0, 0.0316),
        },
    ),
)
_TUNED = (*_TUNED_SYSTEMS, *(_tuned(**fields) for fields in _earlier.TUNED))

# The five systems on digits, each with its uncompressed or full-size baseline.
SYSTEMS = tuple(
    dataclasses.replace(each, tune=None, step_sizes={}) for each in _TUNED_SYSTEMS
)


class Pair(NamedTuple):
    """A "+" form and its dense baseline: their methods, and their names in a figure."""

    plus: str
    dense: str
    title: str
    baseline: str
    gossips: bool = False


PAIRS = (  # one for each of `SYSTEMS`
    Pair("c2dfb_plus", "c2dfb+none", "C²DFB+", "C²DFB", gossips=True),
    Pair("ef_soba_plus", "soba", "EF-SOBA+", "SOBA"),
    Pair("rafbo_plus_both", "rafbo_full", "RAFBO+", "whole models"),
    Pair("fg2u_plus_both", "unrolled", "(FG)²U+", "exact gradients"),
    Pair("cd_adam_plus", "amsgrad", "CD-Adam+", "AMSGrad"),
)


def stored(experiment: Experiment, names: Sequence[str]) -> Experiment | None:
    """Return a tuned experiment on the same problem with all these rows, if any."""
    if experiment.tune or experiment.step_sizes:
        return None
    for tuned in _TUNED:
        same = _problem(tuned) == _problem(experiment)
        if same and tuned.step_sizes.keys() >= set(names):
            return tuned
    return None


def _problem(experiment: Experiment) -> dict[str, object]:
    free = "title", "methods", "steps", "evaluations", "seeds", "tune", "step_sizes"
    free += "controls", "goal", "jobs", "shard_nodes", "seed_offset", "budget"
    fields = {"graph": "ring", "model": "mlp", "center": "none", "hold_out": 0}
    family = TASKS.get(experiment.as_dict()["task"])
    fields |= {"split": family and family.fractions[:2]} | experiment.as_dict()
    return {name: value for name, value in fields.items() if name not in free}
