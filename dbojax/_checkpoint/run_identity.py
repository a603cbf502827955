"""Whether a checkpoint belongs to a run: by its key, its data, its start and its steps.

Steps that are written as before are the same if their constants are. Steps that are
written in another way must repeat the first steps of the saved run.
"""

import ast
import re
from collections import Counter
from collections.abc import Callable
from importlib import import_module, metadata
from typing import Any, NamedTuple

import jax
import numpy as np

from dbojax._checkpoint import sketches, trajectories
from dbojax._checkpoint._forms import Forms
from dbojax._helpers import _check, _warnings
from dbojax._tracing import callbacks, jaxprs
from dbojax._tracing.cache import Program
from dbojax._tracing.fingerprint import digest, named, of_program
from dbojax.base import State, Tree
from dbojax.nodes._sites import gather

FROM_SCRATCH = "Use another directory, or `resume=False` to start from scratch."
_ON_PURPOSE = (
    "To continue from its state on purpose, write `_, state = dbo.restore(directory, "
    "state)`, and run that state with a new directory. With `minimize`, start "
    "from the `x` and `y` that the earlier call returns"
)
_METHOD, _DATA, _START = "another method", "other data", "another start"
_OTHER_SOLVER = (
    "whose first steps had other results: a solver outside JAX has changed, or lacks "
    "a fixed seed"
)
_UNKNOWN = (
    "that another version of dbojax finished or stopped, or other libraries or "
    "devices. It may be of another method"
)
_NUMBER = re.compile(r"(\w+)=(-?\d+(?:\.\d+)?(?:e[+-]\d+)?)[,)\n]")
# These may round in another way after an edit, unlike the casts of a compressor.
_ARITHMETIC = "dot_general", "conv_general", "add", "sub", "mul", "div", "reduce_sum"
_LIBRARIES = "jaxlib", "optax", "flax", "equinox", "numpy", "scipy"
Identity = dict[str, Any]  # JSON; its keys are part of the checkpoint format


class Subject(NamedTuple):
    """A run that asks for a checkpoint."""

    key: jax.Array
    state: State  # the initial one
    data: Tree  # the batch, the first one of the host, or what a sampler reads
    program: Program | None  # of a step; None if real clients hold it
    arrays: list  # that the program reads
    replay: trajectories.Replay | None
    earlier_digest: Callable[[], str]  # of the method, as earlier versions stored it
    call: str = ""  # of the method's factory, as it prints
    is_sampled: bool = False
    options: Tree = ()  # of a method, which its program does not show


def version() -> str:
    """Return the version of dbojax."""
    return import_module("dbojax").__version__


def processor() -> str:
    """Return the kind of processor."""
    return jax.devices()[0].device_kind


def rounding(saved: Identity) -> float:
    """Bound the relative rounding errors of a step, between a saved run and this one.

    Processors of another kind may multiply matrices with fewer bits.
    """
    return 1e-5 if saved.get("processor") == processor() else 1e-3


def identity(run: Subject) -> Identity:
    """Return the notes of a run that starts now."""
    leaves = named(run.state)
    shardings = [leaf.sharding for leaf in leaves.values()]
    meshes = [str(each.mesh.shape) for each in shardings if hasattr(each, "mesh")]
    versions = [d.version for n in _LIBRARIES for d in metadata.distributions(name=n)]
    method = written(run.program, run.arrays)
    return {
        "key": digest(run.key),
        "leaves": {name: f"{a.dtype} {a.shape}" for name, a in leaves.items()},
        "data": sketches.of(run.data),
        # A resumed run adds its own to these two lists.
        "starts": [sketches.by_name(run.state)],
        "methods": [method],
        "last_method": method,  # as the callbacks have left it
        "options": sketches.of(run.options),
        "call": run.call,
        "trajectory": {},
        "version": version(),
        "libraries": [jax.__version__, *versions],
        "processor": processor(),
        "devices": [jax.process_count(), *meshes[:1]],
        "mesh": bool(meshes),
    }


def written(program: Program | None, arrays: list) -> Identity:
    """Describe how a step is written: its operations, and their constants."""
    numbers = Counter[float]()
    operations = program and of_program(program.content, (), numbers)
    arrays = sketches.of(arrays)
    return {"operations": operations, "numbers": list(numbers), "arrays": arrays}


def check_fits(
    where: Any, saved: Identity, ours: Identity, state: State, step: int, steps: int
) -> None:
    """Raise if a run of so many ``steps`` cannot take the state that a save holds."""
    if saved["key"] != ours["key"]:
        problem = "belongs to a run with another `key`"
    elif not (problem := _difference(saved, ours, state)) and step > steps:
        problem = f"holds a run at step {step}, beyond num_steps={steps}"
    _check.that(not problem, f"{where} {problem}. {FROM_SCRATCH}")


def continued(
    where: Any, saved: Identity, ours: Identity, run: Subject, end: State, is_over: bool
) -> Identity:
    """Return the notes with which a run continues; raise if the save is of another.

    All processes call this, and follow process 0, whose notes they have.

    Args:
        where: the directory, for messages.
        saved: the notes of the checkpoint.
        ours: the `identity` of this run, with ``"last_batch"`` for the saved step.
        run: this run.
        end: the saved state. A run may get it as its start, to extend the saved one.
        is_over: whether the saved run has ended.
    """
    rtol, (start,), (method,) = 10 * rounding(saved), ours["starts"], ours["methods"]
    starts = [*saved["starts"], sketches.by_name(end)]
    methods = [*saved["methods"], saved["last_method"]]
    alike = [old for old in methods if old["operations"] == method["operations"]]
    is_upgraded = saved["version"] != ours["version"]  # its defaults may have changed
    is_comparable = not _differ(saved, ours, "version", "libraries", "leaves")
    # What is not as it was, and what is therefore of another run.
    edits = {
        _METHOD: not any(_same_constants(old, method, rtol) for old in alike),
        _DATA: not sketches.all_close(saved["data"], ours["data"], rtol),
        _START: not any(is_same_start(a, start, rtol, whole=True) for a in starts),
    }
    has_other_constants = edits[_METHOD] and bool(alike)
    has_other_options = not sketches.all_close(saved["options"], ours["options"], rtol)
    changes = {
        _METHOD: (has_other_constants or has_other_options) and not is_upgraded,
        _DATA: not _has_data(saved, ours, rtol),
        _START: not any(is_same_start(old, start, rtol) for old in starts),
    }
    can_replay = is_comparable and run.replay and len(saved["trajectory"]) > 1
    can_replay = bool(can_replay) and is_same_start(starts[0], start, rtol)
    is_hidden = bool(run.program and callbacks.hide_results(run.program.jaxpr))
    own = edits, changes, can_replay, is_hidden
    edits, changes, can_replay, is_hidden = gather(own)[0]
    _refuse(where, changes)

    is_edited, doubt = any(edits.values()), ""
    if can_replay and run.replay and run.program and (is_edited or is_hidden):
        errors = rounding(saved), jaxprs.eps(run.program.jaxpr, _ARITHMETIC)
        repeats = trajectories.repeats(run.replay, saved["trajectory"], *errors)
        _refuse(where, {_METHOD: is_edited and not repeats})
        doubt = "" if repeats else _OTHER_SOLVER
    elif is_comparable and not _differ(saved, ours, "processor", "devices"):
        _refuse(where, edits)
    elif edits[_METHOD]:
        _refuse(where, {_METHOD: _has_other_keywords(saved["call"], ours["call"])})
        doubt = _UNKNOWN if is_over else ""
    if doubt and not jax.process_index():
        outcome = "Its stored result is used" if is_over else "It continues"
        _warnings.warn(f"{where} holds a run {doubt}. {outcome}. {FROM_SCRATCH}")
    methods = [] if is_upgraded else saved["methods"]
    return ours | {
        "starts": saved["starts"] + [start] * (start not in saved["starts"]),
        "methods": methods + [method] * (method not in methods),
        "trajectory": saved["trajectory"] if is_comparable else {},
        # The step may now have other metrics than the file has columns.
        "upgraded": is_upgraded or edits[_METHOD] or saved.get("upgraded", False),
    }


def _refuse(where: Any, changes: dict[str, bool]) -> None:
    found = " and ".join(gather([name for name in changes if changes[name]])[0])
    problem = f"holds a run with {found}. {_ON_PURPOSE}"
    _check.that(not found, f"{where} {problem}. {FROM_SCRATCH}")


def is_same_start(a: dict, b: dict, rtol: float, whole: bool = False) -> bool:
    """Compare two starts by the leaves that the user gave, or as a ``whole``."""
    names = [n for n in a.keys() & b if whole or trajectories.GIVEN.match(n)]
    return all(sketches.close(a[name], b[name], rtol) for name in names)


def _differ(saved: Identity, ours: Identity, *names: str) -> bool:
    """Return whether any of these entries differs; earlier versions lack some."""
    return any(saved.get(name) != ours[name] for name in names)


def _same_constants(a: Identity, b: Identity, rtol: float) -> bool:
    same_numbers = np.allclose(a["numbers"], b["numbers"], rtol=1e-4, atol=0)
    return same_numbers and sketches.all_close(a["arrays"], b["arrays"], rtol)


def _has_data(saved: Identity, ours: Identity, rtol: float) -> bool:
    """Return whether a run still has each saved array, in whichever order."""
    before, now = (run["data"] + run["last_batch"] for run in (saved, ours))
    return all(now and sketches.close(each, now, rtol).any() for each in before)


def _has_other_keywords(*calls: str) -> bool:
    before, now = (dict(_NUMBER.findall(call)) for call in calls)
    return any(float(before[name]) != float(now[name]) for name in before.keys() & now)


def _difference(saved: Identity, ours: Identity, state: State) -> str:
    """Describe a leaf of the checkpoint that restoring ``state`` cannot convert."""

    def shapes(run: Identity) -> dict[str, tuple[int, ...]]:
        kinds = run["leaves"].items()
        return {n: ast.literal_eval(kind[kind.rindex("(") :]) for n, kind in kinds}

    forms, old, new = Forms(state), shapes(saved), shapes(ours)
    other = forms.unmatched(old, new)
    other |= {n for n in old.keys() & new if forms.differ_in_rows(n, old[n], new[n])}
    # `loading.load` knows the conversions of earlier states, and refuses all else.
    if _differ(saved, ours, "version") and saved["mesh"] == ours["mesh"]:
        return ""
    old, new = saved["leaves"], ours["leaves"]
    names = [n for n in [*new, *old] if n not in other and old.get(n) != new.get(n)]
    if names and saved["mesh"] != ours["mesh"]:
        given = "`dbo.place(x, dbo.mesh(n))`" if saved["mesh"] else "one device"
        return f"was written {'on' if saved['mesh'] else 'without'} a mesh: use {given}"
    return next(
        (f"holds `{n}` as {old.get(n)}, but this run has {new.get(n)}" for n in names),
        "",
    )
