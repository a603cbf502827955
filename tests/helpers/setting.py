"""The argument of a `Method`'s `build`."""

import numpy as np

import dbojax as dbo


def setting(problem, n, upper_step, lower_step, *, graph=None, **fields):
    """Return the setting of n nodes, by default on a ring and without compression.

    `fields` replace those of `dbo.bench.Setting`, e.g. `compressor` and `gamma`.
    A `schedule` also needs `steps`.
    """
    graph = dbo.topology.ring(n) if graph is None else graph
    defaults = dict.fromkeys(["compressor", "steps", "shapes", "labels", "mesh"]) | {
        "mix": dbo.mixing.mixer(dbo.topology.metropolis(graph)),
        "gamma": 0.3,
        "capacities": np.ones(n),
    }
    return dbo.bench.Setting(problem, n, upper_step, lower_step, **defaults | fields)
