"""Bytes that cross between devices, counted in the compiled program."""

import collections
import math
import re
from typing import Any

_SHAPE = re.compile(r"\b(pred|[a-z]\w*?(\d+))\[([\d,]*)\]")
_COLLECTIVE = re.compile(
    r"= (.*?) (all-gather|all-reduce|collective-permute|all-to-all|reduce-scatter)"
    r"(-start)?\("
)
_CALLED = re.compile(
    r"(?:calls|to_apply|true_computation|false_computation)=%?([\w.-]+)"
    r"|branch_computations=\{([^}]*)\}"
)
_LOOP = re.compile(r" while\(.*condition=%?([\w.-]+), body=%?([\w.-]+)")
_TRIPS = re.compile(r"known_trip_count[^\d]*(\d+)")


def wire(compiled: Any) -> dict[str, int]:
    r"""Count what a compiled program sends from device to device.

    .. math::
        \text{permute} = \sum_{s \ne t} b, \quad
        \text{gather} = (D - 1) D b, \quad \text{reduce} = 2 (D - 1) b

    for operands of b bytes and groups of D devices, a reduction going around a ring.
    What stands in a loop counts as often as the loop runs, and of the branches of a
    choice the one that sends most.

    Args:
        compiled: from ``jax.jit(f).lower(...).compile()``, for several devices.

    Returns:
        Bytes over all devices by kind of collective; kinds that do not occur are left
        out.

    Raises:
        ValueError: if the program is not compiled, or does not say how often a loop
            with a collective in it runs, or which devices take part.

    Examples:
        >>> mix = dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(8)))
        >>> v = dbo.place(jnp.ones((8, 5), jnp.float32), dbo.mesh(8))
        >>> wire(jax.jit(mix.apply).lower(v).compile())
        {'collective-permute': 320}
    """
    bodies, entry = _computations(compiled.as_text())
    if not entry:
        raise ValueError(
            "`wire` reads compiled programs; this is none. Write "
            "`wire(jax.jit(f).lower(...).compile())`."
        )
    return dict(_count(entry, bodies, set()))


def _trips(line: str, bodies: dict[str, list[str]]) -> int | None:
    """Return how often a loop runs: from its line, or from its condition on TPUs.

    The condition there compares a counter, which starts at 0, with a constant. A loop
    with a further condition may end earlier.
    """
    if told := _TRIPS.search(line):
        return int(told.group(1))
    condition = "\n".join(bodies[_LOOP.findall(line)[0][0]])
    limits = re.findall(r"= [su]32\[\]\S* constant\((\d+)\)", condition)
    counts = re.search(r"ROOT .* compare\(.*direction=LT", condition)
    return int(limits[0]) if len(limits) == 1 and counts else None


def _computations(text: str) -> tuple[dict[str, list[str]], str]:
    """Lines of each computation by name, and the name of the first to run."""
    bodies, entry, name = {}, "", ""
    for line in text.splitlines():
        if head := re.match(r"(ENTRY )?%?([\w.-]+) .*\{$", line):
            name = head.group(2)
            bodies[name] = []
            entry = name if head.group(1) else entry
        elif line.startswith("}"):
            name = ""
        elif name:
            bodies[name].append(line)
    return bodies, entry


def _count(
    name: str, bodies: dict[str, list[str]], chains: set[str]
) -> collections.Counter[str]:
    total = collections.Counter()
    for line in bodies[name]:
        if match := _COLLECTIVE.search(line):
            # A TPU sends during other work, and each part of a chain names the message.
            if chain := re.search(r"channel_id=\d+.*chain_id", line):
                if chain.group() in chains:
                    continue
                chains.add(chain.group())
            shapes, kind, starts = match.groups()
            total[kind] += _crossing(kind, nbytes(shapes), bool(starts), line)
        elif loop := _LOOP.search(line):
            asked, done = (_count(each, bodies, chains) for each in loop.groups())
            total += asked + _repeated(asked + done, _trips(line, bodies))
        elif called := _called(line):
            sent = [_count(each, bodies, chains) for each in called]
            total += max(sent, key=lambda count: count.total())
    return total


def _repeated(
    sent: collections.Counter[str], trips: int | None
) -> collections.Counter[str]:
    if not sent:
        return sent
    if trips is None:
        raise ValueError(
            f"A loop sends {dict(sent)} bytes each time, and the program does not say "
            "how often it runs. Use `jax.lax.scan` or `fori_loop` with a fixed length."
        )
    return collections.Counter({kind: trips * count for kind, count in sent.items()})


def _called(line: str) -> list[str]:
    """Computations of which the line runs one: several are the branches of a choice."""
    names = []
    for one, several in _CALLED.findall(line):
        names += [one] if one else re.findall(r"%?([\w.-]+)", several)
    return names


def nbytes(shapes: str) -> int:
    """Return the bytes of the arrays in the type of an instruction."""
    total = 0
    # Scalars u32[] are a back end's own notes.
    for name, bits, lengths in _SHAPE.findall(shapes.replace("u32[]", "")):
        width = 8 if name == "pred" else int(bits)
        entries = math.prod(map(int, filter(None, lengths.split(","))))
        total += math.ceil(entries * width / 8)
    return total


def _crossing(kind: str, shown: int, starts: bool, line: str) -> int:
    """Bytes over all devices, from those that the line shows for one.

    They are those of its result; a collective that only starts shows its operand, too,
    but for a reduction.
    """
    if kind == "collective-permute":
        pairs = re.search(r"source_target_pairs=\{(.*?)\}\}", line)
        links = re.findall(r"\{?(\d+),(\d+)", pairs.group(1)) if pairs else []
        crossing = sum(source != target for source, target in links)
        return shown * crossing // (2 if starts else 1)
    groups, size = _groups(line)
    if kind == "all-reduce":
        return 2 * groups * (size - 1) * shown
    if kind == "all-to-all":
        return groups * (size - 1) * shown // (2 if starts else 1)
    # What one device gives or gets of the whole: of both shapes the smaller one.
    whole = 1 if kind == "reduce-scatter" else size
    share = shown // (size + 1) if starts else shown // whole
    return groups * (size - 1) * size * share


def _groups(line: str) -> tuple[int, int]:
    """Return the number of groups of devices, and the size of each."""
    if iota := re.search(r"replica_groups=\[(\d+),(\d+)\]", line):
        return int(iota.group(1)), int(iota.group(2))
    if named := re.search(r"replica_groups=mesh\[(.*?)\]\s*\{(.*?)\}", line):
        lengths = {k: int(v) for k, v in re.findall(r"'(\w+)'=(\d+)", named.group(1))}
        size = math.prod(lengths[k] for k in re.findall(r"'(\w+)'", named.group(2)))
        return math.prod(lengths.values()) // size, size
    if listed := re.search(r"replica_groups=\{(\{.*?\})\}", line):
        groups = re.findall(r"\{([\d,]+)\}", listed.group(1))
        return len(groups), len(groups[0].split(","))
    raise ValueError(f"This line does not say its groups of devices: {line.strip()}")
