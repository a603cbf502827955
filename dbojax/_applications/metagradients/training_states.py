"""Find and read the states that ``training(folder=)`` stored in formats 1 and 2.

Their names are digests of the printed jaxpr of the training step of dbojax 0.1. This
module rebuilds that step for its text alone, so nothing here may be renamed.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import numpy as np
from etils import epath

from dbojax._checkpoint import store
from dbojax._tracing.fingerprint import digest, named
from dbojax.base import Problem, State, Tree
from dbojax.hypergradients.inner import descent
from dbojax.hypergradients.unrolled import for_reverse


def first_name(
    loss: Callable, make: Callable, steps: int, x: Tree, state: State, rows: Tree
) -> str:
    """Return the name of the initial state; ``rows`` are those of the first step."""
    inner = for_reverse(descent(Problem(loss, loss), make, steps))
    key: Any = None

    def advance(x, state, rows):
        def step(state, row):
            return inner.step(key, state, x, *row), None

        return jax.lax.scan(step, state, rows)[0]

    def step(x, state, rows):
        return jax.jit(advance)(x, state, rows), None

    program = jax.make_jaxpr(step)(x, state, rows)
    text = re.sub(r"0x[0-9a-f]+", "", str(program))
    leaves = named(state).items()
    devices = max((len(leaf.sharding.device_set) for _, leaf in leaves), default=1)
    identity = {
        "key": digest(x),
        "method": digest(text, *program.consts, *_constants(program)),
        "data": digest(rows),
        "start": digest(state),
        "where": [jax.__version__, jax.process_count(), devices],
        "mesh": any(isinstance(a.sharding, jax.NamedSharding) for _, a in leaves),
        "leaves": {name: f"{leaf.dtype} {leaf.shape}" for name, leaf in leaves},
    }
    return digest(str(identity))


def _constants(program: Any) -> Iterator[Any]:
    """Yield the constants of inner programs, which the text does not show."""
    for equation in program.eqns:
        for value in jax.tree.leaves(list(equation.params.values())):
            if hasattr(value, "eqns"):
                yield from getattr(value, "consts", ())
                yield from _constants(value)


def read_state(path: epath.Path, like: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Read the leaves of a state, which follow each other as raw bytes."""
    raw = np.frombuffer(path.read_bytes(), np.uint8)
    parts = np.split(raw, np.cumsum([leaf.nbytes for leaf in like])[:-1])
    pairs = zip(parts, like, strict=True)
    return [part.view(leaf.dtype).reshape(leaf.shape) for part, leaf in pairs]


def read_progress(path: epath.Path) -> list[np.ndarray]:
    """Read the number of segments left, and then the leaves of the cotangents."""
    with store.archive(path) as members:
        return list(members.values())
