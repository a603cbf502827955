"""Whether the server and a client run the same method, and if not, what differs.

Processors and math libraries round constants differently, and releases of JAX and optax
write the same update in other operations. Neither is a difference.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from importlib import import_module
from typing import Any

import jax
import optax

from dbojax._checkpoint.manifest import checksum
from dbojax._helpers import _check, _trees, _warnings
from dbojax._tracing import cache, fingerprint, kept
from dbojax.base import RoundProtocol
from dbojax.distributed._packets import layout

_RTOL = 1e-5  # of constants
_NEED = "the server and the client need the same"
_ENTRIES = {
    "method": "method, but have {} and {}",
    "variables": "variables, but have {} and {}",
    "answers": "variables and compressors, but have answers of {} and {}",
    "draws": "method, but have other participants, masks or seeds",
}


def version() -> dict[str, str]:
    """Return the entry that every header has."""
    return {"version": import_module("dbojax").__version__}


@functools.lru_cache(8)
def of(protocol: RoundProtocol) -> dict[str, str]:
    """Return the entries of a header that tell one method from another."""
    details = kept.value("identity", lambda: _traced(protocol))
    return details | {"digest": checksum(repr(details).encode())[:16]}


@functools.lru_cache(8)
def of_run(protocol: RoundProtocol) -> dict[str, str]:
    """Return the entries of `of` for both sides, as a checkpoint records them."""
    sides = list(filter(None, (protocol.rehearse, protocol.rehearse_server)))
    return _traced(protocol._replace(rehearse=lambda: [side() for side in sides]))


def brief(digest: str) -> dict[str, str]:
    """Return the entries that stand for a client's, once the server knows those."""
    return version() | {"digest": digest}


def has_details(header: Mapping[str, Any]) -> bool:
    """Return whether a header has more than the entries of `brief`."""
    return "method" in header


def _traced(protocol: RoundProtocol) -> dict[str, str]:
    answer = protocol.shapes(0, True)[1]
    dtypes = ", ".join(sorted({str(a.dtype) for a in jax.tree.leaves(answer)}))
    has_views = protocol.absences and protocol.absences.has_views
    own = version() | {"method": "views" if has_views else "a round protocol"}
    own["answers"] = f"{_trees.nbytes(answer)} bytes ({dtypes})"
    if protocol.draws:
        own["draws"] = fingerprint.digest(protocol.draws())[:16]
    if protocol.ending and protocol.ending.completed and not protocol.absences:
        # The rehearsal of a sub-model includes the steps of its personal variables.
        own["personal"] = layout(jax.eval_shape(protocol.init_client))
    if protocol.rehearse is None:
        return own
    program, read = None, []
    with _warnings.optional_check(), jax.default_matmul_precision(None):
        program, read = cache.trace(protocol.rehearse)
    if program is None:  # a user's oracle may need the real data
        return own
    numbers = Counter[float]()
    return own | {
        "operations": fingerprint.of_program(program.content, read, numbers),
        "numbers": " ".join(f"{a:.9g}:{count}" for a, count in numbers.items()),
        "releases": f"{own['version']} {jax.__version__} {optax.__version__}",
    }


def check(server: Mapping[str, Any], client: Mapping[str, Any]) -> None:
    """Raise if the headers of both sides are those of different methods."""
    versions = [str(side.get("version", "0.3.0")) for side in (server, client)]
    ours, theirs = (version.split(".")[:2] for version in versions)
    _check.that(ours == theirs, f"{_NEED} dbojax, but have {' and '.join(versions)}")
    for name, message in _ENTRIES.items():
        if name in server and name in client and server[name] != client[name]:
            raise ValueError(f"{_NEED} {message.format(server[name], client[name])}")
    if "numbers" in server and "numbers" in client:
        difference = _difference(server, client)
        _check.that(not difference, f"{_NEED} step sizes and options, but {difference}")


def _difference(server: Mapping[str, Any], client: Mapping[str, Any]) -> str:
    """Describe how two traced answers differ, beyond rounding and releases."""
    ours = _numbers(server, ())
    theirs = _numbers(client, ours)
    only = list(ours - theirs), list(theirs - ours)
    if server.get("operations") == client.get("operations"):
        pairs = [(a, b) for a, b in zip(ours, theirs, strict=False) if a != b]
        only = [a for a, _ in pairs], [b for _, b in pairs]
        if not pairs:
            return ""
    elif server.get("personal") != client.get("personal"):
        # Other sizes change the operations, and the lengths of loops.
        only = [
            [a for a in side if a % 1 and not (ours[a] and theirs[a])] for side in only
        ]
        if not all(only):
            return ""
    elif server.get("releases") != client.get("releases"):
        # A release adds, repeats or drops constants. Another option replaces one.
        only = [[a for a in side if abs(a) not in (0, 1)] for side in only]
        if not all(only) or all(a in ours and a in theirs for a in only[0] + only[1]):
            return ""
    elif not any(only):
        return "have other operations, e.g. of another optimizer"
    a, b = (", ".join(f"{a:.6g}" for a in side[:5]) or "none" for side in only)
    return f"have other constants: {a} at the server; {b} at the client"


def _numbers(header: Mapping[str, Any], known: Iterable[float]) -> Counter[float]:
    """Count the constants; one that is close to an earlier one counts as that."""
    counts = Counter[float]()
    for entry in str(header["numbers"]).split():
        number, count = entry.split(":")
        b = float(number)
        close = (a for a in (*known, *counts) if math.isclose(a, b, rel_tol=_RTOL))
        counts[next(close, b)] += int(count)
    return counts
