"""Compiled programs, found again by their content.

A function is traced whenever it is used, so it reads the present values of all that it
uses. Equal programs are compiled once, even if they come from different functions. So
nothing is compiled when a cell of a notebook defines the same method again.
"""

from __future__ import annotations

import dataclasses
import functools
import weakref
from collections.abc import Callable, Hashable, Mapping
from typing import Any, TypeVar

import jax
import numpy as np
from jax.core import ShapedArray
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal, jaxpr_as_fun
from jax.interpreters.partial_eval import dce_jaxpr

from dbojax._helpers import _check, _thread_pool, _trees
from dbojax._tracing import jaxprs
from dbojax._tracing.fingerprint import digest
from dbojax.base import Tree

_LARGE = 2**16  # entries of an array that a program should not hold as a constant
# Parameters with derivative rules. JAX rebuilds them in each trace, and programs that
# are only executed do not need them. The same holds for the Python function of a
# `lax.reduce`, "computation", whose equations are another parameter.
_RULES = {"jvp_jaxpr_fun", "fwd_jaxpr_thunk", "bwd", "out_trees", "computation"}
_PLAIN = type(None), int, str, np.dtype  # types of most parameters

T = TypeVar("T")


class Program:
    """A traced function, without the arrays that it reads from elsewhere.

    Equal programs are equal static arguments of ``jax.jit``, which compiles them once.
    """

    def __init__(self, jaxpr: Jaxpr, results: Any, check: Callable | None = None):
        self.jaxpr = jaxpr
        self.results = results  # structure of their tree
        self.check = check  # called with the program before it is compiled
        self.python: list = []  # Python functions that it calls, e.g. for debugging
        self.content = _content(jaxpr, self.python), results
        self._hash = hash(self.content)

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Program):
            return NotImplemented
        return (self.content, self.python) == (other.content, other.python)

    @property
    def result_types(self) -> list:
        """The shape and dtype of each leaf of the results."""
        return [result.aval for result in self.jaxpr.outvars]

    def uses(self, arguments: int) -> np.ndarray:
        """Return which results depend on the last arguments: (results, arguments)."""
        results = np.eye(self.results.num_leaves, dtype=bool).tolist()
        used = [dce_jaxpr(self.jaxpr, result)[1][-arguments:] for result in results]
        return np.reshape(used, (-1, arguments)).astype(bool)

    def reads_last(self) -> bool:
        """Return whether any result depends on the last argument."""
        return bool(dce_jaxpr(self.jaxpr, [True] * self.results.num_leaves)[1][-1])

    def __call__(self, read: list, *args: Tree) -> Tree:
        """Compute the results with the arrays ``read``.

        JAX calls this only to compile the program.
        """
        check_repeats(self)
        _thread_pool.warn_if_too_small(
            equation.invars[0].aval.shape  # type: ignore[attr-defined]
            for equation in jaxprs.equations(self.jaxpr)
            if equation.primitive.name in _thread_pool.KERNELS
        )
        call = jaxpr_as_fun(ClosedJaxpr(self.jaxpr, read))
        return jax.tree.unflatten(self.results, call(*jax.tree.leaves(args)))


def trace(f: Callable, *args: Tree) -> tuple[Program, list]:
    """Return the program of ``f``, and the arrays that it reads from elsewhere."""
    program, results = _traced(f, *args)
    kinds = jax.tree.unflatten(*_kinds(args))
    check = functools.partial(_compare, f, kinds, program.consts)
    return Program(_without_arrays(program), results, check), program.consts


def _traced(f: Callable, *args: Tree) -> tuple[ClosedJaxpr, Any]:
    """Return the equations of ``f``, and the structure of its results."""
    # JAX would not trace the same function again.
    program, shapes = jax.make_jaxpr(lambda *args: f(*args), return_shape=True)(*args)
    if any(map(_holds_arrays, program.eqns)):
        inlined = functools.partial(_evaluate, program)
        program = jax.make_jaxpr(inlined)(*program.in_avals)
    return program, jax.tree.structure(shapes)


def _once(f: Callable[[Any], T]) -> Callable[[Any], T]:
    """Keep the result of ``f`` for a jaxpr as long as the jaxpr lives.

    Each call of a jitted function has the same jaxpr, also in later traces.
    """
    known: weakref.WeakKeyDictionary[Any, T] = weakref.WeakKeyDictionary()

    @functools.wraps(f)
    def remembered(jaxpr: Any) -> T:
        if jaxpr not in known:
            known[jaxpr] = f(jaxpr)
        return known[jaxpr]

    return remembered


def _without_arrays(program: ClosedJaxpr) -> Jaxpr:
    """Return the equations alone; since JAX 0.12 they can hold the arrays."""
    equations: Any = program.jaxpr
    if equations is program:
        equations = ClosedJaxpr(equations, ())
    return equations


def _holds_arrays(equation: Any) -> bool:
    """Return whether an equation calls a function that holds arrays.

    Compiled functions do if they close over them. Derivatives of loops do, too, but
    only large arrays matter there: XLA would spend minutes on these constants.
    """
    inner = equation.params.get("jaxpr")
    if equation.primitive.name not in ("jit", "pjit", "scan"):
        return False
    is_loop = equation.primitive.name == "scan"
    held = any(np.size(value) > _LARGE * is_loop for value in inner.consts)
    return held or any(map(_holds_arrays, inner.eqns))


def _evaluate(program: ClosedJaxpr, *args: Any) -> list:
    """Compute a program, and trace functions that hold arrays again.

    So the program itself reads these arrays.
    """

    def compute(equation, inputs):
        if not _holds_arrays(equation):
            return jaxprs.bind(equation, inputs)
        if equation.primitive.name == "scan":
            return _evaluate_loop(equation, inputs)
        call, arrays = _opened(equation.params["jaxpr"])
        return call(arrays, *inputs)

    return jaxprs.evaluate(compute, program, *args)


@_once
def _opened(program: ClosedJaxpr) -> tuple[Callable, list]:
    """Return a program as a function ``(arrays, *args)``, and the arrays it holds."""
    traced = jax.make_jaxpr(functools.partial(_evaluate, program))(*program.in_avals)
    equations = _without_arrays(traced)

    def call(arrays, *args):
        return jaxpr_as_fun(ClosedJaxpr(equations, arrays))(*args)

    return jax.jit(call), traced.consts


def _evaluate_loop(equation: Any, inputs: list) -> list:
    """Compute a scan again; then JAX passes the arrays to it as arguments."""
    body = equation.params["jaxpr"]

    def unstacked(outside, inside):
        """Count the values that are no rows: those have one axis more outside."""
        pairs = zip(outside, inside, strict=True)
        return sum(variable.aval.shape == aval.shape for variable, aval in pairs)

    rows = unstacked(equation.invars, body.in_avals)
    carried = unstacked(equation.outvars, body.out_avals)
    fixed, start = inputs[: rows - carried], inputs[rows - carried : rows]

    def step(carry, row):
        results = _evaluate(body, *fixed, *carry, *row)
        return results[:carried], results[carried:]

    options = {name: equation.params[name] for name in ("length", "reverse", "unroll")}
    end, stacked = jax.lax.scan(step, start, inputs[rows:], **options)
    return [*end, *stacked]


def _content(value: Any, python: list) -> Hashable:
    """Return a value that is equal for equal parts of programs.

    Python functions are appended to ``python`` instead.
    """
    if isinstance(value, _PLAIN):
        return value
    content = functools.partial(_content, python=python)
    if isinstance(value, list | tuple):
        return type(value), *map(content, value)
    if isinstance(value, ClosedJaxpr | Jaxpr):
        equations, called = _equations(getattr(value, "jaxpr", value))
        python += called
        return equations, content(getattr(value, "consts", []))
    if isinstance(value, Mapping):
        return type(value), *((name, content(value[name])) for name in sorted(value))
    if isinstance(value, float | complex):
        return type(value), repr(value)  # NaN does not equal itself
    if _trees.is_key(value):
        with jax.ensure_compile_time_eval():  # a loss may be traced just now
            data = np.asarray(jax.random.key_data(value))
        return str(jax.random.key_impl(value)), content(data)
    if isinstance(value, np.generic | np.ndarray | jax.Array):
        array = np.asarray(value)
        return array.shape, array.dtype, array.tobytes()
    if isinstance(value, functools.partial):
        return content(value.func), content(value.args), content(value.keywords)
    if callable(value) and dataclasses.is_dataclass(value):
        fields = [getattr(value, field.name) for field in dataclasses.fields(value)]
        return type(value), content(fields)
    named = isinstance(value, type | jax.sharding.Mesh)
    if not isinstance(value, Hashable) or (callable(value) and not named):
        # JAX wraps the rules of `custom_vmap` again in each trace.
        python.append(getattr(value, "__wrapped__", value))
        return None
    return value


@_once
def _equations(jaxpr: Jaxpr) -> tuple[Hashable, list]:
    """Return the equations with numbers for variables, and their Python functions."""
    python: list = []
    content = functools.partial(_content, python=python)
    given = [*jaxpr.constvars, *jaxpr.invars]
    numbers: dict[Any, int] = {variable: i for i, variable in enumerate(given)}

    def used(atom):
        if isinstance(atom, Literal):
            return content(atom.val), atom.aval
        return numbers[atom]

    equations = []
    for equation in jaxpr.eqns:
        names = sorted(equation.params.keys() - _RULES)
        parameters = tuple((name, content(equation.params[name])) for name in names)
        inputs = tuple(map(used, equation.invars))
        for variable in equation.outvars:
            numbers[variable] = len(numbers)
        results = tuple(variable.aval for variable in equation.outvars)
        equations.append(
            (equation.primitive, equation.ctx, inputs, results, parameters)
        )
    types = tuple(variable.aval for variable in given)
    whole = types, tuple(equations), tuple(map(used, jaxpr.outvars))
    return frozenset([whole]), python  # unlike a tuple, it computes its hash only once


def check_repeats(program: Program) -> None:
    """Check once that a second trace gives the same program.

    It does not if the function draws random numbers from NumPy or Python.
    """
    if program.check:
        check, program.check = program.check, None  # it holds the traced function
        check(program)


def _compare(f: Callable, args: tuple, read: list, program: Program) -> None:
    again, results = _traced(f, *args)
    pairs = zip(read, again.consts, strict=False)
    same = Program(_without_arrays(again), results).content == program.content and all(
        one is other or digest(one) == digest(other) for one, other in pairs
    )
    advice = "Draw from the key, e.g. with `jax.random.normal`."
    message = "A function draws from `np.random`, so all steps get the same numbers."
    _check.that(same, f"{message} {advice}")


class Jitted:
    """``jax.jit(f)``, which compiles nothing if an equal program is known.

    The function is traced once for arguments of the same kind.
    """

    def __init__(self, f: Callable, donate: int | None = None):
        self.f, self._compiled = f, _compiled(donate)
        self._known: dict[Any, tuple[Program, list]] = {}

    def __call__(self, *args: Tree) -> Tree:
        """Call the function."""
        program, read = self._trace(args)
        with _thread_pool.own_program():
            return self._compiled(program, read, *args)

    def lower(self, *args: Tree) -> jax.stages.Lowered:
        """Return the program for arguments, or for their shapes, before it runs."""
        program, read = self._trace(args)
        with _thread_pool.own_program():
            return self._compiled.lower(program, read, *args)

    def read(self, *args: Tree) -> list:
        """Return the arrays that the function reads from elsewhere.

        Shapes of the arguments are enough.
        """
        return self._trace(args)[1]

    def _trace(self, args: tuple) -> tuple[Program, list]:
        kind = _kinds(args)
        if kind not in self._known:
            self._known[kind] = trace(self.f, *args)
        return self._known[kind]


def jit(f: Callable, donate: int | None = None) -> Jitted:
    """Return ``jax.jit(f)``, which compiles nothing if an equal program is known.

    Args:
        f: the function; it is traced once for arguments of the same kind.
        donate: number of the argument whose memory may be used again.
    """
    return Jitted(f, donate)


def differentiable(f: Callable) -> Callable:
    """Return ``f`` so that JAX finds the derivatives of an equal program again.

    Equal programs have equal derivatives, unless they contain Python functions, e.g.
    the rules of a ``jax.custom_vjp``. These may have changed, so then ``f`` is used.
    """
    jitted = Jitted(f)

    def call(*args):
        program, _ = jitted._trace(args)
        has_rules = program.python or jaxprs.contains(program.jaxpr, "custom_")
        return f(*args) if has_rules else jitted(*args)

    return call


def _kinds(args: tuple) -> tuple[Any, tuple]:
    """Return the structure of arguments, and shape and dtype of each leaf."""
    leaves, structure = jax.tree.flatten(args)
    if any(isinstance(leaf, jax.ShapeDtypeStruct | ShapedArray) for leaf in leaves):
        return structure, tuple(jax.make_jaxpr(lambda leaves: None)(leaves).in_avals)
    return structure, tuple(map(jax.typeof, leaves))


@functools.cache
def _compiled(donate: int | None) -> Any:
    donated = () if donate is None else donate + 2  # after the program and its arrays
    return jax.jit(Program.__call__, static_argnums=0, donate_argnums=donated)
