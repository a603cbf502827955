"""A road network with its trips and districts, and a generated town."""

import math
from typing import NamedTuple

import numpy as np
from scipy.sparse.csgraph import shortest_path
from scipy.spatial.distance import cdist

DISTRICTS = 6
LOWEST, HIGHEST = 0.05, 20  # of the tolls that are charged, in minutes
PRICE = 0.004  # of log(1 + toll), in minutes per trip
SMOOTHING = 4e-4  # keeps the flow differentiable on an empty road
SENSITIVITY = 5.0


class District(NamedTuple):
    """What one district knows."""

    capacity: np.ndarray  # (roads,), zero unless the road starts in the district
    homes: np.ndarray  # (nodes, origins), one-hot
    trips: np.ndarray  # (nodes, origins), from each of its origins to each node


class Town(NamedTuple):
    """One-way roads that take ``minutes * (1 + 0.15 * (flow / capacity)**4)``."""

    places: np.ndarray  # (nodes, 2)
    tail: np.ndarray  # (roads,), the node where each starts
    head: np.ndarray
    minutes: np.ndarray
    capacity: np.ndarray
    trips: np.ndarray  # (nodes, nodes), by origin and destination
    sensitivity: float = SENSITIVITY  # of the logit choice, per minute

    def matrix(self, values: np.ndarray | float) -> np.ndarray:
        """Return the sum of the roads' values for each pair of tail and head."""
        matrix = np.zeros(self.trips.shape)
        np.add.at(matrix, (self.tail, self.head), values)
        return matrix

    def incoming(self) -> np.ndarray:
        """Return a column with the roads into each node, padded with -1."""
        into = np.full((np.bincount(self.head).max(), len(self.places)), -1)
        for node in range(len(self.places)):
            roads = np.flatnonzero(self.head == node)
            into[: len(roads), node] = roads
        return into

    def hops(self) -> int:
        """Return the most roads in a route: 1.5 times the network's diameter."""
        fewest = shortest_path(self.matrix(1), unweighted=True)
        return math.ceil(1.5 * fewest[np.isfinite(fewest)].max())

    def districts(self) -> District:
        """Cut the town into sectors around its center, and stack their data."""
        east, north = (self.places - self.places.mean(0)).T
        sectors = np.array_split(np.argsort(np.arctan2(north, east)), DISTRICTS)
        homes = np.zeros((DISTRICTS, len(self.places), len(sectors[0])), bool)
        for own, nodes in zip(homes, sectors, strict=True):
            own[nodes, range(len(nodes))] = True
        capacity = self.capacity * homes.any(2)[:, self.tail]
        return District(capacity, homes, self.trips.T @ homes)


def generated() -> Town:
    """Return a town of three rings, of which the outer one is a wide bypass."""
    rng = np.random.default_rng(0)
    rings = inner, middle, outer = np.split(np.arange(30), [6, 18])
    angles = np.concatenate([2 * np.pi * np.arange(len(r)) / len(r) for r in rings])
    radii = np.repeat([3.0, 6.2, 9.5], [6, 12, 12])
    places = np.c_[radii * np.cos(angles), radii * np.sin(angles)]
    places += rng.uniform(-0.5, 0.5, places.shape)
    starts = np.concatenate([*rings, inner, middle])
    ends = np.concatenate([*(np.roll(r, 1) for r in rings), middle[::2], outer])
    capacity = rng.uniform(800, 1600, len(starts)) * (1 + np.isin(starts, outer))
    tail, head = np.r_[starts, ends], np.r_[ends, starts]
    distances, people = cdist(places, places), rng.uniform(0.5, 1.5, len(places))
    trips = np.outer(people, people) * np.exp(-distances / 15) * (distances > 0)
    trips *= 45_000 / trips.sum()
    return Town(places, tail, head, distances[tail, head], np.tile(capacity, 2), trips)
