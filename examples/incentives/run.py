"""Four sites learn bonuses that lead a Q-learner to a target, and keep their rewards.

x holds the bonus of each cell. y holds the agent's soft Q-values, which are a fixed
point of TD learning. The sites have no model: they sample moves and episodes.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import rooms
from incentives_io import arguments, report
from rooms import CELLS, COST, DISCOUNT, SITES, SLIP, TEMPERATURE

import dbojax as dbo

TRANSITIONS, RESTART = 4, 0.2  # of an explorer in a step; its chance to start afresh
EPISODES, LENGTH = 8, 80


def td_loss(x: jax.Array, q: jax.Array, target_q: jax.Array, moves: tuple) -> jax.Array:
    """Return the squared TD error of soft Q-learning."""
    cell, action, reward, after = moves
    value = TEMPERATURE * jax.nn.logsumexp(target_q / TEMPERATURE, axis=1)
    return jnp.mean((q[cell, action] - reward - x[cell] - DISCOUNT * value[after]) ** 2)


def td_field(x: jax.Array, q: jax.Array, moves: tuple) -> jax.Array:
    """Return the semi-gradient. No `stop_gradient` hides that the target follows q."""
    return jax.grad(td_loss, 1)(x, q, q, moves)


def upper(x: jax.Array, q: jax.Array, episodes: tuple) -> jax.Array:
    """Return the cost of the bonuses, less the discounted visits of the target."""
    cell, action, stored, is_at_target = episodes
    log_ratio = jax.nn.log_softmax(q / TEMPERATURE)[cell, action] - stored
    weight = jnp.exp(log_ratio.cumsum(0) - log_ratio)  # of the actions before a visit
    visits = DISCOUNT ** jnp.arange(LENGTH) @ (weight * is_at_target)
    return COST * x @ x - visits.mean()


PROBLEM = dbo.Problem(upper, dbo.equilibrium(td_field))


def walk(
    key: jax.Array, policy: jax.Array, cells: jax.Array, steps: int, restart: float = 0
) -> tuple[jax.Array, tuple]:
    """Move agents; return their last cells, and each (cell, action, next cell)."""
    thresholds = policy.cumsum(1)[:, :-1]

    def move(cells: jax.Array, noise: jax.Array) -> tuple[jax.Array, tuple]:
        action = (noise[0, :, None] > thresholds[cells]).sum(1)
        direction = jnp.where(noise[1] < SLIP, (4 * noise[2]).astype(int), action)
        after = jnp.asarray(rooms.NEIGHBORS)[cells, direction]
        anywhere = (CELLS * noise[3]).astype(int)
        return jnp.where(noise[4] < restart, anywhere, after), (cells, action, after)

    return jax.lax.scan(move, cells, jax.random.uniform(key, (steps, 5, len(cells))))


def collect(
    key: jax.Array, q: jax.Array, explorers: jax.Array, site: tuple
) -> tuple[jax.Array, dbo.Batch]:
    """Sample one site's batch under the current policy; the explorers walk on."""
    (reward, target), (for_moves, for_episodes) = site, jax.random.split(key)
    log_policy = jax.nn.log_softmax(q / TEMPERATURE)
    policy = jnp.exp(log_policy)
    # TD learning must see every cell and action, so half of the actions are uniform.
    explorers, (cell, action, after) = walk(
        for_moves, policy / 2 + 1 / 8, explorers, TRANSITIONS, RESTART
    )
    moves = cell, action, reward[cell], after
    starts = jnp.full(EPISODES, rooms.START)
    _, (cell, action, _) = walk(for_episodes, policy, starts, LENGTH)
    episodes = cell, action, log_policy[cell, action], cell == target
    return explorers, dbo.Batch(upper=episodes, lower=moves)


def on_policy(method: dbo.Algorithm) -> Callable:
    """Return a step that collects its own batch, since a sampler does not see y."""

    def step(key: jax.Array, carry: tuple, sites: tuple) -> tuple[tuple, Any]:
        (state, explorers), (for_data, for_method) = carry, jax.random.split(key)
        keys, (_, q) = jax.random.split(for_data, SITES), method.solution(state)
        explorers, batch = jax.vmap(collect)(keys, q, explorers, sites)
        state, metrics = method.step(for_method, state, batch)
        return (state, explorers), metrics

    return step


def fit(
    method: dbo.Algorithm, target: int, steps: int, seed: int = 0
) -> tuple[np.ndarray, dbo.History]:
    """Run a method from zero bonuses and Q-values; return the bonuses."""
    first = jnp.zeros(CELLS), jnp.zeros((CELLS, 4)), jnp.arange(CELLS)
    x, q, explorers = dbo.replicate(first, SITES)
    start, sites = (
        (method.init(x, q), explorers),
        (rooms.REWARDS, np.full(SITES, target)),
    )
    (state, _), history = dbo.run(
        on_policy(method), jax.random.key(seed), start, sites, steps
    )
    return np.array(method.solution(state)[0][0], float), history


if __name__ == "__main__":
    target, flags = arguments(__doc__)
    method = dbo.algorithms.ef_soba_plus(PROBLEM, flags.steps)
    report(*fit(method, target, flags.steps), target, flags.picture)
