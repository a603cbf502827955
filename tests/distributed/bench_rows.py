"""A row of `dbojax bench` as a plain method."""

from typing import Any

import jax
import numpy as np

import dbojax as dbo
from dbojax.bench.registry import entries


def method(
    name: str, problem: dbo.Problem, start: tuple, capacities: Any, **fields: Any
) -> dbo.Algorithm:
    """Build a row with a server; ``fields`` replace those of its `Setting`."""
    [row] = entries.entries_of(dbo.bench.Experiment(methods=[name], controls="none"))
    defaults = {"upper_step": 0.1, "lower_step": 0.1, "steps": 40, "labels": None}
    setting = dbo.bench.Setting(
        problem=problem,
        nodes=len(capacities),
        mix=None,
        compressor=row.compressor,
        gamma=1.0,
        shapes=jax.eval_shape(lambda: (*start, ())),
        capacities=np.array(capacities),
        mesh=None,
        **defaults | fields,
    )
    return row.method.build(setting, **row.keywords)
