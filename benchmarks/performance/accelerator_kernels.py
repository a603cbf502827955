"""Count the kernels of a program compiled for a GPU, and the bytes that they move.

A kernel reads its operands and writes its results, each once. Of an operand that it
only slices, the slices count, and of one that it updates in place, the update. Caches
are ignored, and both sides of a branch are included. Nothing runs.
"""

import collections
import math
import re
from collections.abc import Iterator
from typing import NamedTuple

from benchmarks.performance.accelerator_targets import executed
from dbojax._tracing import collectives as wire

# These instructions launch no kernel of their own.
_FREE = {"parameter", "constant", "bitcast", "tuple", "get-tuple-element"}
_FREE |= {"while", "conditional", "call", "partition-id"}
_FREE |= {"opt-barrier", "after-all", "add-dependency"}
_LINE = re.compile(r"\s*(?:ROOT )?%([\w.-]+) = (\(.*?\)|\S+) ([a-z][\w-]*)\((.*?)\)")


class Instruction(NamedTuple):
    """A line of a compiled program."""

    name: str
    result: str  # its type
    kind: str
    operands: list[str]

    @property
    def entries(self) -> int:
        """The number of entries of its first result."""
        lengths = self.result.partition("[")[2].partition("]")[0]
        return math.prod(map(int, re.findall(r"\d+", lengths)))


class Kernel(NamedTuple):
    """An instruction that the device runs."""

    origin: str  # its kind, and the operation of JAX that it computes
    launches: int
    moved: float  # bytes of one launch


def totals(text: str) -> tuple[int, float]:
    """Return the launches of all kernels, and the bytes that they move."""
    found = list(kernels(text))
    return sum(k.launches for k in found), sum(k.launches * k.moved for k in found)


def by_origin(text: str) -> dict[str, float]:
    """Return the bytes that the kernels of each origin move."""
    moved: dict[str, float] = collections.defaultdict(float)
    for kernel in kernels(text):
        moved[kernel.origin] += kernel.launches * kernel.moved
    return moved


def kernels(text: str) -> Iterator[Kernel]:
    """Yield the kernels in the text of a compiled program."""
    bodies = {
        name: list(filter(None, map(_parsed, lines)))
        for name, lines in wire._computations(text)[0].items()
    }
    sizes = {i.name: wire.nbytes(i.result) for body in bodies.values() for i in body}
    for line, launches in executed(text):
        own = _parsed(line)
        if not _launches(own):
            continue
        moved = sizes[own.name]
        if own.kind == "custom-call":  # cuBLAS returns its work space, too
            moved = wire.nbytes(re.sub(r"s8\[\d+\]", "", own.result))
        if own.kind == "fusion":
            moved += _read(bodies[re.findall(r"calls=%([\w.-]+)", line)[0]], sizes)
        else:
            moved += sum(sizes[operand] for operand in own.operands)
        source = "".join(re.findall(r'op_name="([^"]*)"', line))
        kind = re.sub(r"[._\d]+$", "", own.name)
        yield Kernel(f"{source} {kind}", launches, moved)


def _parsed(line: str) -> Instruction | None:
    if not (parts := _LINE.match(line)):
        return None
    name, result, kind, operands = parts.groups()
    return Instruction(name, result, kind, re.findall(r"%([\w.-]+)", operands))


def _launches(own: Instruction | None) -> bool:
    return not (own is None or own.kind in _FREE or own.kind.endswith("-done"))


def _read(body: list[Instruction], sizes: dict[str, int]) -> float:
    """Return the bytes that a fused kernel reads, less those it leaves in place."""
    users = collections.defaultdict(list)
    for user in body:
        for place, operand in enumerate(user.operands):
            users[operand].append((user, place))
    total, needed = 0.0, {}  # the fraction of each array that its users need
    for own in reversed(body):
        sliced, whole = 0.0, float(not users[own.name])
        for user, place in users[own.name]:
            if place == 0 and user.kind in ("slice", "dynamic-slice"):
                sliced += needed[user.name] * user.entries / own.entries
            elif place == 0 and user.kind == "dynamic-update-slice":
                total -= sizes[own.name] - sizes[user.operands[1]]
            else:
                whole = max(whole, needed[user.name])
        needed[own.name] = min(1, max(sliced, whole))
        if own.kind == "parameter":
            total += needed[own.name] * sizes[own.name]
    return total
