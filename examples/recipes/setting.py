"""The argument of `build` for the methods in this directory."""

import numpy as np
import optax

import dbojax as dbo


def setting(problem, n, upper_step, lower_step, *, graph=None, **fields):
    """Return the setting of n nodes, by default on a ring and without compression.

    `fields` replace those of `dbo.bench.Setting`, e.g. `compressor` and `gamma`.
    A `schedule` also needs `steps`.
    """
    if not fields.get("schedule"):  # a recipe takes a step of zero only as a transform
        upper_step, lower_step = (
            optax.sgd(0.0) if np.isscalar(size) and size == 0 else size
            for size in (upper_step, lower_step)
        )
    graph = dbo.topology.ring(n) if graph is None else graph
    defaults = dict.fromkeys(["compressor", "steps", "shapes", "labels", "mesh"]) | {
        "mix": dbo.mixing.mixer(dbo.topology.metropolis(graph)),
        "gamma": 0.3,
        "capacities": np.ones(n),
    }
    return dbo.bench.Setting(problem, n, upper_step, lower_step, **defaults | fields)
