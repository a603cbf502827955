"""Build the `method` of `minimize`, and find the problem that it solves."""

import functools
import inspect
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import algorithms, nodes
from dbojax._helpers import _check, _trees
from dbojax._helpers._lower_level import lower_level
from dbojax._runner import batches
from dbojax._runner.sweeps import batches_of
from dbojax._solver._node import Node
from dbojax._solver._personal import own_data
from dbojax._tracing import cache as programs
from dbojax.base import Algorithm, Batch, Problem, State, Tree, Variables, by_level
from dbojax.data import samplers
from dbojax.hypergradients._bounds import Bounds
from dbojax.nodes._summaries import common_mean


class Method(NamedTuple):
    """A method that is ready to run."""

    algorithm: Algorithm
    state: State
    data: Tree
    sampler: Callable | None
    personal: bool  # whether each node has its own y
    planned: bool  # whether its step sizes depend on the number of steps
    with_keys: bool  # whether its batches are (samples, key)

    @property
    def inner(self) -> Callable | None:
        """The inner solver of one node on plain samples, if there is one."""
        inner = lower_level(self.algorithm).inner if self.personal else None
        return without_keys(inner) if inner and self.with_keys else inner

    def point(self, state: State) -> Variables:
        """Return the mean of x over the nodes, and that of y unless it is personal."""
        x, y = self.algorithm.solution(state)
        return Variables(common_mean(x), y if self.personal else common_mean(y))


def prepared(
    build: Callable[..., Algorithm],
    node: Node,
    data: Tree,
    steps: int,
    batch_size: int | None,
    personal: bool | None,
    keyed: Problem | None,
) -> Method:
    """Build and initialize a method; ``personal`` is None if the user did not say.

    ``keyed`` replaces the problem of ``node`` if the steps get keys with their samples.
    """
    example = "functools.partial(dbo.algorithms.c2dfb_plus, graph=graph)"
    _check.that(
        callable(build),
        "`method` must be a function that builds an algorithm from the problem, got "
        f"{type(build).__name__}. Example: `{example}`.",
    )
    twice = {"problem", "steps"} & getattr(build, "keywords", {}).keys()
    _check.that(not twice, f"Pass {sorted(twice)} to `minimize`, not to `method`.")
    signature = inspect.signature(build)
    stated = {"steps": steps} | ({} if personal is None else {"personal": personal})
    taken = {name: stated[name] for name in stated.keys() & signature.parameters.keys()}
    try:
        signature.bind(node.problem, **taken)
    except TypeError as error:
        raise ValueError(f"`method`: {error}. Bind it as in `{example}`.") from None
    method = build(keyed or node.problem, **taken)
    _check.kind(method, Algorithm, "method(problem)", example)
    level = lower_level(method)
    _check.that(not level.other, f"This `method` {level.other}. Run it with `dbo.run`.")
    state = _initial(method, node, data)
    own = bool(taken.get("personal") or level.personal(method.solution(state)[1]))
    if personal not in (None, own):
        advice = "Omit `method` for Newton's method, or take `dbo.algorithms.personal`."
        has = "a y for each node." if own else f"one y for all nodes. {advice}"
        raise ValueError(f"`{personal=}` does not fit this `method`, which has {has}")
    data = own_data(data) if own else data
    sampler = _sampler(build, data, batch_size, bool(keyed))
    needs = batches_of(method)
    needs.check_steps(steps)
    sampler = batches.for_local_steps(sampler, needs.fresh, is_wrapped=needs.is_wrapped)
    return Method(method, state, data, sampler, own, "steps" in taken, bool(keyed))


def without_keys(function: Callable) -> Callable:
    """Return a function whose last argument is ``samples``, not ``(samples, key)``."""

    def paired(batch: Tree) -> Tree:
        return Batch(*map(paired, batch)) if isinstance(batch, Batch) else (batch, None)

    def call(*args: Tree) -> Tree:
        try:
            return function(*args[:-1], paired(args[-1]))
        except (TypeError, ValueError, AttributeError) as error:
            error.add_note(
                "With `with_keys=True`, the batch is `(samples, key)`. Outside the "
                "steps, the key is None: skip dropout then."
            )
            raise

    return call


def posed(
    inner: Callable | None, node: Node, data: Tree, key: jax.Array
) -> tuple[Node, Tree]:
    """Return the problem on which a method with this solver is judged, and its data.

    An inner solver that continues from its last y approaches the minimum of g. One
    that starts afresh, as in MAML, defines y*(x) by its own last iterate, if JAX can
    differentiate that in reverse mode.
    """
    if inner is None:
        return node, data

    def lower(x, y, batch):
        unknown = optax.tree.full_like(y, jnp.nan)  # it spreads if the solver reads it
        errors = optax.tree.sub(y, inner(key, x, unknown, batch))
        return optax.tree.norm(errors, squared=True)

    def at_start(function):
        def of_one(batch):
            return _trees.norm(function(node.x, other, batch))

        return programs.jit(lambda data: nodes.vmap(of_one)(data).sum())(data)

    other = jax.tree.map(lambda leaf: leaf + 1, node.y)
    try:
        unrolled = jnp.isfinite(at_start(lower)) and at_start(jax.grad(lower)) > 0
    except ValueError, TypeError, NotImplementedError:  # it has no reverse derivative
        unrolled = False
    if not unrolled:
        return node, data
    problem = node.problem._replace(lower=lower)
    return node._replace(problem=problem), Batch(by_level(data)[0], data)


def with_bounds(build: Callable, bounds: Bounds | None) -> Callable:
    """Pass the bounds on to a method. The check must know them, too."""
    bound = getattr(build, "keywords", {}).get("bounds")
    _check.that(bound is None, "Pass `bounds` to `minimize`, not to `method`.")
    if bounds is None or not callable(build):
        return build
    _check.that(
        "bounds" in inspect.signature(build).parameters,
        "`bounds` cannot be used with this `method`. Newton's method, `personal`, "
        '`rabo`, `rafbo` and the "+" forms take them.',
    )
    return functools.partial(build, bounds=bounds)


def _sampler(
    build: Callable, data: Tree, batch_size: int | None, with_keys: bool
) -> Callable | None:
    indexed = getattr(build, "func", build) is algorithms.saba
    if with_keys:
        _check.that(not indexed, "`with_keys` cannot be used with `saba`.")
        plain = _sampler(build, data, batch_size, with_keys=False)
        return samplers.with_keys(plain or (lambda key, step: data))
    if batch_size is None:
        _check.that(not indexed, "`saba` needs a `batch_size`.")
        return None
    return (samplers.indexed if indexed else samplers.minibatches)(data, batch_size)


def _initial(method: Algorithm, node: Node, data: Tree) -> State:
    count = nodes.count(data)
    if placement := batches.replicated_like(data):
        return nodes.start(method, node.x, node.y, placement.mesh, count)  # type: ignore[arg-type]
    return method.init(*nodes.replicate((node.x, node.y), count))
