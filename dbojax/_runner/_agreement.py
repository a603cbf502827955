"""Whether the processes of a run agree: before its first step, and after its last."""

import math
from collections import Counter
from collections.abc import Callable
from importlib import import_module
from typing import Any

import jax

from dbojax._helpers import _check, _warnings
from dbojax._helpers._traits import facts
from dbojax._runner.batches import Source, batch_types
from dbojax._tracing import cache, constants, fingerprint
from dbojax.base import Algorithm, State, Traffic
from dbojax.nodes import _sites

ADVICE = "Run the same script with the same arguments and versions in all processes."
_KEY, _STEP = "`key`", "The traced step"
_VERSIONS = {f"The version of {name}": name for name in ("dbojax", "jax", "optax")}
_CONSTANTS = 150  # that a process sends, at most


def require(
    method: Any,
    step: Callable,
    key: jax.Array,
    state: State,
    source: Source,
    changing: bool,
    **options: Any,
) -> bool:
    """Raise in all processes if a difference gives a wrong result; warn of others.

    Return whether the callbacks of any process are ``changing`` what the step reads.
    """
    batch = batch_types(source, key)
    program, arrays = cache.trace(lambda s, b, key: step(key, s, b), state, batch, key)
    results = program.results.unflatten([0] * program.results.num_leaves)
    parts = jax.tree.leaves(results, lambda part: isinstance(part, Traffic))
    on_mesh = list(filter(_sites.spans_all, jax.tree.leaves(source.data)))
    items = {f"`{name}`": str(value) for name, value in options.items()} | {
        "The shape of the data": _sites.shapes((batch, on_mesh)),
        "The shape of `state`": _sites.shapes(state),
        "The traffic of `method`": str([p for p in parts if isinstance(p, Traffic)]),
        _KEY: fingerprint.digest(key)[:8],
        _STEP: fingerprint.of_program(program.content, ())[:8],
    }
    items |= {item: import_module(name).__version__ for item, name in _VERSIONS.items()}
    for name, values in constants.arguments(program.jaxpr, arrays).items():
        items[f"`{name}` of `method`"] = ", ".join(f"{a:.7g}" for a in values)
    every, settings = constants.counted(program.jaxpr, arrays)
    if not isinstance(method, Algorithm):  # it may hold data outside of its objectives
        settings.clear()
    # Large models add many integers: the sizes and offsets of their leaves.
    first = sorted(settings, key=lambda a: (a.is_integer(), abs(a)))[:_CONSTANTS]
    own = [(float(f"{a:.7g}"), settings[a]) for a in first]
    received = _sites.gather([items | _copies(method, state), own, changing])
    described, sent, changes = map(list, zip(*received, strict=True))
    found = _sites.differences(described)

    harmless, (ours, *others) = {_STEP, *_VERSIONS}, _VERSIONS
    if _KEY in found and not any(_sites.gather(program.reads_last())):
        harmless.add(_KEY)  # it only draws each site's own minibatches
    if _STEP in found:
        harmless.remove(ours)
    errors = [found[name] for name in found if name not in harmless]
    # Other releases of JAX write the same step with other constants.
    if not (errors or found.keys() & others or all(a == sent[0] for a in sent)):
        errors = _settings(every, sent)
    _check.that(not errors, " ".join([*errors, ADVICE]))
    if found:
        cause = " Only a site's own data may be the cause." if _STEP in found else ""
        _warnings.warn(" ".join(found.values()) + cause)
    return any(changes)


def drift(method: Any, state: State) -> str:
    """Describe, and warn of, the copies in a state that are no longer equal."""
    if not (found := _sites.differences(_sites.gather(_copies(method, state)))):
        return ""
    message = (
        f"The sites disagree after the last step. {' '.join(found.values())} Check "
        "what callbacks change, and use the same kind of processor at all sites."
    )
    _warnings.warn(message)
    return message


def _copies(method: Any, state: State) -> dict[str, Any]:
    """Summarize the replicas of a state, and the arrays that all processes hold."""
    fields = [(f".{n}", getattr(state, n)) for n in getattr(state, "_fields", ())]
    items = {}
    for name, part in fields or [("", state)]:
        stacked = name[1:] in facts(method).replicas
        leaves = [a for a in jax.tree.leaves(part) if stacked or a.is_fully_replicated]
        items[f"`state{name}`"] = _sites.summary(leaves, stacked)
    return items


def _settings(every: Counter[float], sent: list[list]) -> list[str]:
    """Name the settings of one process that the step of another one lacks."""

    def uses(number: float) -> int:
        return sum(k for a, k in every.items() if math.isclose(a, number, rel_tol=1e-5))

    lacking = [
        f"Process {process} uses {', '.join(sorted(numbers)[:4])} where process "
        f"{jax.process_index()} does not."
        for process, theirs in enumerate(sent)
        if (numbers := {f"{a:.6g}" for a, count in theirs if uses(a) < count})
    ]
    found = [text for own in _sites.gather(lacking[:1]) for text in own]
    return found and ["The settings of `method` differ.", *found[:2]]
