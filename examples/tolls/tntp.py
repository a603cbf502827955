"""Read a road network in the TNTP format of Transportation Networks for Research."""

import math
import re
from pathlib import Path

import numpy as np
from roads import DISTRICTS, Town
from scipy.sparse.csgraph import shortest_path


def _require(condition: object, path: Path, message: str) -> None:
    if not condition:
        raise ValueError(f"{path}: {message}.")


def _numbers(path: Path, line: str, count: int) -> list[float]:
    """Return the first numbers of a line."""
    try:
        found = [float(word) for word in re.sub("[;:]", " ", line).split()[:count]]
    except ValueError:
        found = []
    is_whole = len(found) == count and np.isfinite(found).all()
    _require(is_whole, path, f"expected {count} number(s), got {line[:80]!r}")
    return found


def _parts(path: Path) -> tuple[dict[str, float], list[str]]:
    """Return the numbers in a file's metadata, and its lines without comments."""
    text = path.read_text("utf-8-sig", errors="replace")  # only comments have accents
    _require("\0" not in text, path, "the file is not UTF-8")
    metadata, lines = {}, []
    for whole in text.upper().splitlines():
        line = " ".join(whole.partition("~")[0].split())
        if tag := re.match(r"<((?:NUMBER|FIRST|TOTAL).*)>(.*)", line):
            [metadata[tag[1]]] = _numbers(path, tag[2], 1)
        elif line and not line.startswith(("<", "NODE")):
            lines.append(line)
    _require(lines, path, "the file has no rows")
    return metadata, lines


def _node(path: Path, number: float, nodes: int) -> int:
    _require(number in range(1, nodes + 1), path, f"node {number:g} has no coordinates")
    return int(number) - 1


def _places(path: Path) -> np.ndarray:
    rows = np.array(sorted(_numbers(path, line, 3) for line in _parts(path)[1]))
    is_numbered = (rows[:, 0] == np.arange(len(rows)) + 1).all()
    _require(is_numbered, path, "the nodes must be numbered 1, 2, 3 and so on")
    _require(len(rows) >= DISTRICTS, path, f"there are fewer than {DISTRICTS} nodes")
    return rows[:, 1:]


def _trips(path: Path, nodes: int) -> np.ndarray:
    metadata, lines = _parts(path)
    trips, origin = np.zeros((nodes, nodes)), None
    for line in lines:
        if line.startswith("ORIGIN"):
            [number] = _numbers(path, line.removeprefix("ORIGIN"), 1)
            origin = _node(path, number, nodes)
            continue
        _require(origin is not None, path, f"expected `Origin`, got {line[:80]!r}")
        for entry in filter(str.strip, line.split(";")):
            _require(entry.count(":") == 1, path, f"{entry!r} is not `node : trips;`")
            goal, count = _numbers(path, entry, 2)
            trips[origin, _node(path, goal, nodes)] = count
    total = metadata.get("TOTAL OD FLOW", trips.sum())
    is_whole = math.isclose(trips.sum(), total, rel_tol=1e-4)
    _require(is_whole, path, f"expected {total:g} trips, got {trips.sum():g}")
    np.fill_diagonal(trips, 0)
    _require(trips.min() >= 0 and trips.any(), path, "trips are negative or all zero")
    return trips


def read(path: Path) -> Town:
    """Read NAME_net.tntp, with NAME_node.tntp and NAME_trips.tntp beside it.

    Of the public networks that we know, only Sioux Falls passes the checks below.
    """
    metadata, lines = _parts(path)
    name, found, suffix = path.name.rpartition("_net")
    _require(found, path, "the name must have the form NAME_net.tntp")
    rows = np.array([_numbers(path, line, 7) for line in lines])
    count = metadata.get("NUMBER OF LINKS", len(rows))
    _require(count == len(rows), path, f"expected {count:g} links, got {len(rows)}")
    _require(metadata.get("FIRST THRU NODE", 1) == 1, path, "FIRST THRU NODE must be 1")
    starts, ends, capacity, _, minutes, b, power = rows.T
    _require((power == 4).all(), path, "the power of each link must be 4")
    is_positive = np.min([capacity, minutes, b]) > 0
    _require(is_positive, path, "capacities, free-flow times and B must be positive")

    places = _places(path.with_name(f"{name}_node{suffix}"))
    trips = _trips(path.with_name(f"{name}_trips{suffix}"), len(places))
    tail = np.array([_node(path, number, len(places)) for number in starts])
    head = np.array([_node(path, number, len(places)) for number in ends])
    town = Town(places, tail, head, minutes, capacity * (0.15 / b) ** 0.25, trips)
    has_route = np.isfinite(shortest_path(town.matrix(1)))
    _require(has_route[trips > 0].all(), path, "some trips have no route")
    return town
