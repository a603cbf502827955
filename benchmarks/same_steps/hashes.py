"""Hashes of arrays, and of traced programs in which the order of lines does not count.

The hash of a value is that of its operation and of its operands' hashes. So a function
may be split, moved or wrapped in ``jit``, but a barrier may not go.
"""

import hashlib
import re
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import core

from benchmarks.common.versions import digest

_CALLS = "jit", "pjit", "closed_call", "custom_jvp_call"
_IGNORED = "name", "debug", "inline", "jvp_jaxpr_fun", "symbolic_zeros"


def hashed(*parts: Any) -> str:
    return digest(map(repr, parts))


def of_array(a: Any) -> str:
    if isinstance(a, jax.Array) and jnp.issubdtype(a.dtype, jax.dtypes.prng_key):
        a = jax.random.key_data(a)
    a = np.asarray(a)
    return hashed(a.shape, a.dtype, hashlib.sha256(a.tobytes()).hexdigest())


def of_program(program: Any, platform: str | None = None) -> str:
    """Hash a closed jaxpr, with the branches of one platform, or of all."""
    inputs = [str(pair) for pair in enumerate(program.in_avals)]
    return hashed(_results(program, inputs, platform))


def _results(program: Any, inputs: Sequence[str], platform: str | None) -> list[str]:
    """Return a hash for each result of a jaxpr, given those of its inputs."""
    jaxpr, consts = getattr(program, "jaxpr", program), getattr(program, "consts", ())
    known = dict(zip(jaxpr.constvars, map(of_array, consts), strict=True))
    known.update(zip(jaxpr.invars, inputs, strict=True))

    def read(v: Any) -> str:
        return of_array(v.val) if isinstance(v, core.Literal) else known[v]

    for equation in jaxpr.eqns:
        results = _of_equation(equation, [*map(read, equation.invars)], platform)
        known.update(zip(equation.outvars, results, strict=True))
    return [*map(read, jaxpr.outvars)]


def _of_equation(equation: Any, given: list[str], platform: str | None) -> list[str]:
    name, params = equation.primitive.name, dict(equation.params)

    def inner(param: str, inputs: Sequence[str]) -> list[str]:
        return _results(params.pop(param), inputs, platform)

    def carried(first: int) -> list[str]:
        return [hashed("carried", *pair) for pair in enumerate(given[first:])]

    if name in _CALLS:
        return inner("jaxpr" if "jaxpr" in params else "call_jaxpr", given)
    if name == "cond":
        branches, platforms = params["branches"], params.get("branches_platforms")
        if platform and platforms:  # the default is None, and comes last
            own = next(i for i, p in enumerate(platforms) if not p or platform in p)
            return _results(branches[own], given[1:], platform)
        results = [_results(branch, given[1:], platform) for branch in branches]
        return [hashed(name, given[0], *each) for each in zip(*results, strict=True)]
    if name == "shard_map":
        results = inner("jaxpr", [*map(hashed, given, params["in_specs"], strict=True)])
        return [*map(hashed, results, params["out_specs"], strict=True)]
    # The order of a loop's constants is that in which its body first reads them.
    if name == "scan":
        fixed = len(params.pop("ft_in").unpack()[0])
        given = inner("jaxpr", given[:fixed] + carried(fixed)) + given[fixed:]
    elif name == "while":
        first = params.pop("cond_nconsts")
        fixed = first + params.pop("body_nconsts")
        condition = inner("cond_jaxpr", given[:first] + carried(fixed))
        body = inner("body_jaxpr", given[first:fixed] + carried(fixed))
        given = condition + body + given[fixed:]
    elif name == "mul" and given[0] == of_array(_one(equation.invars[0])):
        return given[1:]  # the compiler drops a factor of 1
    shown = str({k: v for k, v in params.items() if k not in _IGNORED})
    what = hashed(name, given, re.sub(r"0x[0-9a-f]+", "", shown))
    return [hashed(what, i, str(v.aval)) for i, v in enumerate(equation.outvars)]


def _one(variable: Any) -> np.ndarray:
    return np.ones((), variable.aval.dtype)
