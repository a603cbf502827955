"""Six districts set road tolls with a server, and keep their trips and capacities.

x holds each road's toll, in minutes. y holds its congestion (flow / capacity)^4 when
drivers choose routes by a logit model. That equilibrium minimizes a convex function.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from roads import DISTRICTS, HIGHEST, LOWEST, PRICE, SMOOTHING, District, Town
from tolls_io import arguments, report

import dbojax as dbo

NEVER = -1e4  # the utility of a route that does not exist


def problem_of(town: Town) -> dbo.Problem:
    """Return the objectives of a district; of the town, they read only the map."""
    into, hops = town.incoming(), town.hops()
    sources = town.tail[into]

    def lower(x: jax.Array, y: jax.Array, district: District) -> jax.Array:
        cost = town.minutes * (1 + 0.15 * y) + x
        utility = jnp.where(into < 0, NEVER, -town.sensitivity * cost[into])

        def hop(_: int, values: jax.Array) -> jax.Array:  # of a soft Bellman-Ford
            arrivals = jax.nn.logsumexp(values[sources] + utility[..., None], axis=0)
            return jnp.where(district.homes, 0, arrivals)

        values = jax.lax.fori_loop(0, hops, hop, jnp.where(district.homes, 0, NEVER))
        # The integral of a road's flow over its travel time.
        supply = 0.12 * town.minutes * district.capacity * (y**2 + SMOOTHING) ** 0.625
        return supply.sum() + (district.trips * values).sum() / town.sensitivity

    def upper(x: jax.Array, y: jax.Array, district: District) -> jax.Array:
        flow = district.capacity * y * (y**2 + SMOOTHING) ** -0.375
        travel_time = flow @ (town.minutes * (1 + 0.15 * y))
        # A concave cost of tolls keeps many roads free.
        return travel_time + PRICE * district.trips.sum() * jnp.log1p(x).sum()

    return dbo.Problem(upper, lower)


def fit(town: Town, steps: int, seed: int = 0, **options: Any) -> tuple[Any, float]:
    """Run EF-SOBA+; return the tolls, and the bytes to and from the server."""
    problem, data = problem_of(town), town.districts()
    method = dbo.algorithms.ef_soba_plus(problem, steps, bounds=(0, HIGHEST), **options)
    shape = DISTRICTS, len(town.minutes)
    state = method.init(jnp.zeros(shape), jnp.ones(shape))
    state, history = dbo.run(method, jax.random.key(seed), state, data, steps)
    x = np.array(state.x[0], float)
    return np.where(x > LOWEST, x, 0), history["total_bytes"][-1]


if __name__ == "__main__":
    traffic, flags = arguments(__doc__)
    tolls, sent = fit(traffic.town, flags.steps)
    report(traffic, tolls, sent, flags.picture)
