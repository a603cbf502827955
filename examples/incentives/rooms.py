"""The four rooms, and their exact solution on pooled data, which scores bonuses.

The map follows arXiv:2406.01575, with another discount, temperature and cost.
"""

from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import scipy.optimize
from scipy.special import logsumexp, softmax

DISCOUNT, TEMPERATURE = 0.95, 0.05  # of the agent
COST = 40.0  # of the squared bonuses
SLIP = 4 / 9  # chance that a random direction replaces the chosen one

MAP = """
#############
#.....#..G..#
#..G..#.....#
#...........#
#S....#.....#
#.....#.....#
##.####.....#
#.....###.###
#...T.#.....#
#.....#..G..#
#...........#
#.....#....G#
#############
"""
SIGNS = np.array([list(row) for row in MAP.split()])
PLACES = np.argwhere(SIGNS != "#")  # the row and the column of each cell
CELLS, CELL_AT = len(PLACES), {tuple(at): i for i, at in enumerate(PLACES.tolist())}
START, TARGET = (int(np.argmax(SIGNS[*PLACES.T] == sign)) for sign in "ST")
GOALS = np.flatnonzero(SIGNS[*PLACES.T] == "G")
REWARDS = 0.2 * np.eye(CELLS)[GOALS]  # each site rewards one goal
SITES = len(GOALS)

# (cell, direction) -> cell; a move into a wall stays in its cell.
NEIGHBORS = np.array(
    [
        [
            CELL_AT.get(at, cell)
            for at in ((r - 1, c), (r, c + 1), (r + 1, c), (r, c - 1))
        ]
        for (r, c), cell in CELL_AT.items()
    ]
)
_intended = np.eye(CELLS)[NEIGHBORS]
# (cell, action, next cell) -> probability
MOVES = (1 - SLIP) * _intended + SLIP * _intended.mean(1, keepdims=True)


class Response(NamedTuple):
    """What the agent does under some bonuses."""

    policy: np.ndarray
    visits: np.ndarray  # of each cell, discounted
    loss: float  # F: the cost of the bonuses, less the visits of the target
    gradient: np.ndarray  # of F in the bonuses


def response(x: np.ndarray, target: int, moves: np.ndarray = MOVES) -> Response:
    """Solve the agent's problem by soft policy iteration."""
    value, reward = np.zeros(CELLS), REWARDS.mean(0) + x
    for _ in range(100):
        q = reward[:, None] + DISCOUNT * moves @ value
        policy = softmax(q / TEMPERATURE, 1)
        chain = np.einsum("sa,sat->st", policy, moves)
        visits = np.linalg.inv(np.eye(CELLS) - DISCOUNT * chain)  # from each cell
        step = visits @ (TEMPERATURE * logsumexp(q / TEMPERATURE, 1) - value)
        value += step
        if abs(step).max() < 1e-11 * (1 + abs(value).max()):
            break
    else:
        raise ValueError("The agent's policy was not found.")
    # The policy gradient of the target's visits, times the derivative of q in x.
    ahead = DISCOUNT * moves @ visits[:, target]
    advantage = ahead - (policy * ahead).sum(1, keepdims=True)
    by_q = visits[START, :, None] * policy * advantage / TEMPERATURE
    by_x = DISCOUNT * np.einsum("sa,sat->t", by_q, moves) @ visits
    loss = COST * x @ x - visits[START, target]
    return Response(policy, visits[START], loss, 2 * COST * x - by_x)


def planned(target: int, moves: np.ndarray = MOVES) -> np.ndarray:
    """Return the bonuses that L-BFGS finds in a model, which knows all rewards."""

    def loss(x: np.ndarray) -> tuple[float, np.ndarray]:
        return response(x, target, moves)[-2:]

    return scipy.optimize.minimize(loss, np.zeros(CELLS), jac=True, method="L-BFGS-B").x


def at_target(target: int) -> np.ndarray:
    """Return the best of 51 bonuses for the target's cell alone: the simple rule."""
    trials = np.outer(np.linspace(0, 0.5, 51), np.eye(CELLS)[target])
    return min(trials, key=lambda x: response(x, target).loss)


def counted(samples: int, seed: int) -> np.ndarray:
    """Estimate the moves from so many samples of each cell and action."""
    return np.random.default_rng(seed).multinomial(samples, MOVES) / samples


def shares(found: Iterable[np.ndarray], target: int) -> list[float]:
    """Return each x's decrease of F, relative to the decrease with the true model."""
    first, least, *losses = (
        response(x, target).loss for x in (np.zeros(CELLS), planned(target), *found)
    )
    return [(first - loss) / (first - least) for loss in losses]
