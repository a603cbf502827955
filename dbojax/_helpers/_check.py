"""Argument checks. A message names the argument, the expected and the actual value."""

import contextlib
import importlib
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator
from numbers import Number
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.core import Tracer

from dbojax._helpers._traits import declared
from dbojax.base import (
    FIELD_METHODS,
    Channel,
    Compressor,
    Equilibrium,
    Problem,
    Tree,
    by_level,
    has_lower,
)

# Steps are counted in int32. So many nodes would fill the memory before any error.
_LIMITS = {"steps": 2**31} | dict.fromkeys(("nodes", "workers", "clients"), 10**8)


def that(condition: Any, message: str) -> None:
    """Raise a ValueError with this message unless the condition holds."""
    if not condition:
        raise ValueError(message)


def kind(value: Any, kind: type, name: str, example: str) -> None:
    """Check the type of an argument."""
    if not isinstance(value, kind):
        got, expected = type(value).__name__, kind.__name__
        article = "an" if expected[0] in "AEIOaeio" else "a"
        message = f"`{name}` must be {article} {expected}, got {got}."
        raise TypeError(f"{message} Example: `{example}`.")


def optimizer(value: Any) -> optax.GradientTransformation:
    """Return an object with ``init`` and ``update`` as an optax transform."""
    transform = optax.GradientTransformation
    if not isinstance(value, transform) and {"init", "update"} <= set(dir(value)):
        # E.g. `optax.MultiSteps`, which passes keywords on to its inner transform.
        if inspect.getfullargspec(value.update).varkw:
            transform = optax.GradientTransformationExtraArgs
        return transform(value.init, value.update)
    kind(value, transform, "optimizer", "optax.sgd(0.1)")
    return value


def is_blockwise(value: Any, name: str = "compressor") -> bool:
    """Return whether a compressor is the word that selects the recommended messages."""
    if not isinstance(value, str):
        return False
    message = f"`{name}` must be 'blockwise', None or a Compressor, got {value!r}."
    that(value == "blockwise", message)
    return True


def count(value: Any, name: str, of: str = "nodes", least: Literal[0, 1] = 1) -> None:
    """Check that a value is a positive integer, or also zero if ``least`` is 0."""
    integer = isinstance(value, int | np.integer) and not isinstance(value, bool)
    sign = "positive" if least else "non-negative"
    message = f"`{name}` must be a {sign} integer (number of {of}), got {value!r}."
    if isinstance(value, jax.Array):
        message += " List it in the `static_args` of `optax.inject_hyperparams`."
    that(integer and value >= least, message)
    limit = _LIMITS.get(of, np.inf)
    that(value < limit, f"`{name}` must be below {limit:,} {of}, got {value}.")


def positive(value: Any, name: str, most: float = np.inf) -> None:
    """Check that a number, or each entry of an array, is in (0, most].

    Traced values and schedules pass.
    """
    if isinstance(value, Tracer) or callable(value):
        return
    number = isinstance(value, Number | np.ndarray | jax.Array)
    if isinstance(value, bool) or not number:
        raise TypeError(f"`{name}` must be a number > 0; got {value!r}.")
    good = np.all((np.asarray(value) > 0) & (np.asarray(value) <= most))
    bound = f"in (0, {most}]" if most < np.inf else "> 0"
    that(good, f"`{name}` must be {bound}; got {value}.")


def function(value: Any, name: str, *arguments: str, advice="Use `def`.") -> None:
    """Check that a value can be called with these arguments, in this order."""
    got, wanted = getattr(value, "__name__", type(value).__name__), ", ".join(arguments)
    try:
        given = inspect.signature(value).bind(*arguments).arguments
        good = all(a == b for a, b in given.items() if a in arguments)
    except TypeError:
        good = False
    except ValueError:  # some built-in functions have no signature
        return
    that(good, f"`{name}` must be a function of ({wanted}); got {got}. {advice}")


def keywords(given: Iterable[str], receiver: Callable) -> None:
    """Check keywords that are passed on to a function which the user does not call."""
    for name in set(given) - set(inspect.signature(receiver).parameters):
        raise TypeError(f"This method got an unexpected keyword argument {name!r}.")


def scalar(value: Any, name: str) -> None:
    """Check the result of an objective, or its shape."""
    real = jnp.issubdtype(getattr(value, "dtype", int), jnp.floating)
    message = f"`{name}` must return a float scalar, e.g. with `jnp.mean`; got {value}."
    that(real and value.shape == (), message)


def minimization(problem: Problem, name: str) -> None:
    """Check that the lower level is an objective, for code that may never call g."""
    message = f"{name} needs a lower level that minimizes g, got an `equilibrium`."
    that(not isinstance(problem.lower, Equilibrium), f"{message} {FIELD_METHODS}")


@contextlib.contextmanager
def outputs(problem: Problem, arguments: Callable[[], tuple]) -> Iterator[None]:
    """If the block fails, check the objectives at ``arguments() -> (x, y, batch)``."""
    try:
        yield
    except TypeError, AttributeError:
        with contextlib.suppress(TypeError, AttributeError):  # the first error stands
            x, y, batch = arguments()
            for name, f, own in zip(
                Problem._fields, problem, by_level(batch), strict=True
            ):
                is_given = name == "upper" or has_lower(problem)
                if is_given and not isinstance(f, Equilibrium):
                    scalar(jax.eval_shape(f, x, y, own), f"problem.{name}")
        raise


def order(value: Any, name: str, *arguments: str) -> None:
    """Check that a function does not take two of its arguments in reverse order."""
    try:
        given = inspect.signature(value).bind(*arguments).arguments
    except TypeError, ValueError:  # the call itself says what is wrong
        return
    reverse = any(a != b and given.get(b) == a for a, b in given.items())
    expected, got = ", ".join(arguments), ", ".join(given)
    message = f"`{name}` is called with ({expected}), but takes ({got})."
    that(not reverse, f"{message} Reorder its arguments.")


def key(value: Any) -> None:
    """Check that a value is a single PRNG key."""
    typed = jnp.issubdtype(dtype := getattr(value, "dtype", int), jax.dtypes.prng_key)
    good = (typed or dtype == jnp.uint32) and value.ndim == 1 - typed
    message = "`key` must be a single PRNG key, e.g. `jax.random.key(0)`"
    that(good, f"{message}; got {type(value).__name__}.")


def symmetric(holds: bool, name: str) -> None:
    """Check that weights are symmetric, so that exchanges preserve the mean."""
    advice = "`dbo.topology.metropolis(a + a.T)`, or use `dbo.strategies.gradient_push`"
    that(holds, f"`{name}` needs symmetric weights. Write {advice}.")


def server(channel: Channel, name: str) -> None:
    """Check that a channel has a server; over a graph the nodes would drift apart."""
    good = channel.kind == "server"
    that(good, f"`{name}` needs a channel with a server, e.g. `dbo.channels.server()`.")


def takes_mask(channel: Channel, name: str) -> None:
    """Check that a channel can leave workers out."""
    try:
        inspect.signature(channel.exchange).bind_partial(mask=None)
    except TypeError:
        raise ValueError(
            f"`{name}` tells its channel the participants, so `exchange` needs a "
            "keyword `mask`. A wrapper passes it on: "
            "`inner.exchange(key, v, state, mask=mask)`."
        ) from None


def is_sparse(node: Any) -> bool:
    """Return whether a node of a tree is a BCOO or a BCSR, without importing them."""
    sparse = sys.modules.get("jax.experimental.sparse")
    return sparse is not None and isinstance(node, sparse.BCOO | sparse.BCSR)


def has_sparse(tree: Tree) -> bool:
    """Return whether a tree holds one of JAX's sparse matrices."""
    return any(map(is_sparse, jax.tree.leaves(tree, is_sparse)))


def stacked(tree: Tree, name: str, n: int | None = None, axis: int = 0) -> int:
    """Check that all leaves have ``n`` nodes, or the same number; return it."""
    shapes = jax.tree.map(jnp.shape, tree)
    lengths = {jnp.shape(leaf)[axis : axis + 1] for leaf in jax.tree.leaves(tree)}
    wanted = f"`{name}` needs {n or 'equally many'} nodes on axis {axis} of every leaf"
    good = lengths <= {(n,)} if n else len(lengths) == 1 and () not in lengths
    advice = "Write `dbo.replicate(value, n)`."
    if not good and has_sparse(tree):
        advice += (
            " The nodes of a sparse matrix need a batch axis, as with `n_batch=1`."
        )
    that(good, f"{wanted}; got shapes {shapes}. {advice}")
    return n or lengths.pop()[0]


def like(tree: Tree, like: Tree, name: str, like_name: str, dtypes=True) -> None:
    """Check that a tree has the structure, shapes and dtypes of another one."""

    def described(leaf):
        return f"{leaf.dtype if dtypes else ''}{list(jnp.shape(leaf))}"

    got, wanted = (jax.tree.map(described, each) for each in (tree, like))
    same = jax.tree.flatten(got) == jax.tree.flatten(wanted)
    that(same, f"`{name}` must match `{like_name}`: {wanted}; got {got}.")


def contraction(compressor: Compressor, name: str) -> Compressor:
    """Return a compressor after checking that it is a contraction."""
    example = "dbo.compressors.top_k(0.1)"
    kind(compressor, Compressor, f"{name}(compressor)", example)
    advice = "Wrap an unbiased compressor as `dbo.compressors.scaled(compressor)`."
    if not compressor.omega:
        advice += " `blockwise(unbiased=True)` suits only `ef14`, with its rotation."
    that(compressor.delta, f"`{name}` needs a contraction (one with `delta`). {advice}")
    return compressor


def suits_feedback(compressor: Compressor) -> bool:
    """Return whether the buffer of error feedback stays bounded."""
    return bool(compressor.delta) or all(declared(f).contracts for f in compressor[:2])


def for_feedback(compressor: Compressor, name: str) -> Compressor:
    """Return a compressor after checking that it suits error feedback."""
    if isinstance(compressor, Compressor) and suits_feedback(compressor):
        return compressor
    return contraction(compressor, name)


def require(module: str, purpose: str, extra: str = "tasks") -> Any:
    """Import an optional dependency, or raise with the command that installs it."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        error.add_note(f'{purpose} needs it: `pip install "dbojax[{extra}]"`.')
        raise
