"""Learn a weight for each node's data while the nodes train one model."""

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from dbojax import compressors, nodes
from dbojax._compose.phases import by_node
from dbojax._compose.settings import Step
from dbojax._compose.step_sizes import as_optimizer
from dbojax._helpers import _check, _graphs, _trees
from dbojax._helpers._lower_level import LowerLevel, solving
from dbojax.base import (
    Algorithm,
    Calls,
    Compressor,
    InnerBatches,
    Metrics,
    Payload,
    Problem,
    State,
    Tree,
    Variables,
    by_level,
)
from dbojax.channels.relay import flooding
from dbojax.mixing import Mix
from dbojax.nodes.axis import forwarding


class SourceState(NamedTuple):
    """State of :func:`source_weighting`; all nodes hold the same x and y."""

    x: jax.Array  # (n, n), logits of the weights
    y: Tree  # (n, ...), the model
    unsent: Tree  # (n, ...), error-feedback buffer: local progress that was not sent
    optimizers: Variables  # states of the transforms of x and y, at each node


def source_weighting(
    problem: Problem,
    *,
    graph: _graphs.Matrix | Mix,
    compressor: Compressor | None = None,
    upper_step: Step,
    lower_step: Step,
    outer_step: float | jax.Array = 1.0,
    keep_unsent: float = 0.5,
    standalone: float = 0.1,
) -> Algorithm:
    r"""Train one model on the nodes' data, and learn how much each node should count.

    Node i starts at :math:`y + \kappa e_i`, where :math:`e_i` is the progress that it
    has not sent yet. K local steps on its own loss move it by :math:`\Delta_i`. The
    compressed changes are forwarded to all nodes, as in :func:`~dbojax.channels.relay`,
    and averaged with the weights :math:`p = \mathrm{softmax}(x)`:

    .. math::
        c_i = C(e_i + \Delta_i), \qquad e_i \leftarrow e_i + \Delta_i - c_i, \qquad
        y \leftarrow y + \beta \textstyle\sum_i p_i c_i

    The weights enter the average and not the local losses, so a local optimizer that
    normalizes its gradients, such as Adam, cannot erase them. Each source then gets a
    score, and a step size :math:`\eta` gives exponentiated gradient descent:

    .. math::
        s_i = \beta \langle c_i, \nabla_y f(y) \rangle + \mu\, (f(y_i) - f(y)), \qquad
        x \leftarrow x - \eta\, (s - \langle p, s \rangle)

    The first term is the derivative of the new validation loss in :math:`p_i`, averaged
    over the nodes' validation batches. It is a hypergradient through one round, and
    needs neither a second model nor second derivatives. It favors the sources that help
    in the present round; for the solution of the bilevel problem use
    :func:`dbojax.oracles.penalty`.

    The first term alone cannot tell a damaged source from an irrelevant one: at a small
    weight, both do little harm. The second term can, because :math:`y_i` is node i's
    model after its local steps. It costs a forward pass per round, and no bytes.

    Args:
        problem: e.g. of :func:`dbojax.tasks.source_weights`. Both objectives are called
            with x = 0, where ``lower`` must be the node's unweighted loss.
        graph: a connected graph, e.g. ``dbo.topology.ring(8)``.
        compressor: C, a contraction; by default nothing is compressed.
        upper_step: eta, a schedule or an optax transform of x. For n nodes and R
            rounds, start with ``optax.novograd(4 * n**0.5 / R, b1=0, b2=0.9)``. It
            divides all scores by one number, so the scale of the loss does not matter.
            ``optax.set_to_zero()`` keeps the initial weights.
        lower_step: local step size, schedule or optax transform, e.g.
            ``optax.adam(1e-3)``. A schedule gets the number of local steps.
        outer_step: beta, the factor of the weighted average.
        keep_unsent: kappa in [0, 1].
        standalone: mu in [0, 1]. Large values favor sources that change the model
            little, and undervalue those that help only in a mixture.

    Returns:
        An algorithm whose step is one round. It takes a batch for each local step:
        ``dbo.data.samplers.fresh_rounds(sampler, K)``.

    Examples:
        >>> def losses(mean, rows):
        ...     return (rows - mean) ** 2
        >>> sources = [jnp.full(8, value) for value in (1.0, -3.0, -5.0)]
        >>> task = dbo.tasks.source_weights(losses, jnp.zeros(()), sources, jnp.ones(8))
        >>> method = source_weighting(task.problem, graph=dbo.topology.ring(3),
        ...                           upper_step=optax.novograd(0.2, b1=0, b2=0.9),
        ...                           lower_step=optax.adam(0.05))
        >>> state = method.init(*dbo.replicate((task.x0, task.y0), 3))
        >>> batches = dbo.data.samplers.fresh_rounds(task.sampler(4), 5)
        >>> state, _ = dbo.run(method, jax.random.key(0), state, batches, 40)
        >>> bool(jax.nn.softmax(state.x[0])[0] > 0.9)
        True

    References:
        Aggregation weights from a validation loss, with a server: Tupitsa, Horváth,
        Takáč and Gorbunov (2024), Federated Learning Can Find Friends That Are
        Advantageous, arXiv:2402.05050. The rule above is ours.
    """
    _check.kind(problem, Problem, "problem", "dbo.tasks.source_weights(...).problem")
    _check.that(
        not callable(outer_step),
        "`outer_step` must be a number, got a schedule. Put it into `lower_step`.",
    )
    _check.positive(outer_step, "outer_step")
    for name, value in {"keep_unsent": keep_unsent, "standalone": standalone}.items():
        _check.that(0 <= value <= 1, f"`{name}` must be in [0, 1], got {value}.")
    plan, x_opt, y_opt = flooding(graph), *map(as_optimizer, (upper_step, lower_step))
    codec = _check.contraction(compressor or compressors.identity(), "source_weighting")

    def init(x, y):
        x, y = nodes.common(_trees.start(x, y))
        plan.check(nodes.count(y))
        _check.that(
            isinstance(x, jax.Array) and x.shape[1:] == (plan.n,),
            f"`x` must hold {plan.n} logits at each node, one per source; got shapes "
            f"{jax.tree.map(jnp.shape, x)}.",
        )
        optimizers = Variables(nodes.vmap(x_opt.init)(x), nodes.vmap(y_opt.init)(y))
        state = SourceState(x, y, nodes.zeros(y), optimizers)
        # As in `compose`: a donated state must not share arrays or have weak types.
        return jax.tree.map(lambda a: jnp.array(a, a.dtype, copy=True), state)

    def validate(state, y, batch):
        return problem.upper(jnp.zeros_like(state.x), y, by_level(batch)[0])

    def train(key, state, batch):
        """Return one node's message, its new state, and f after its local steps."""
        start = optax.tree.add_scale(state.y, keep_unsent, state.unsent)
        loss = functools.partial(problem.lower, jnp.zeros_like(state.x))
        samples = by_level(batch.inner)[1]
        end, local = _local_steps(loss, y_opt, start, state.optimizers.y, samples)
        change = optax.tree.add(state.unsent, optax.tree.sub(end, start))
        message = codec.compress(key, change)
        unsent = optax.tree.sub(change, codec.decompress(message, change))
        optimizers = state.optimizers._replace(y=local)
        state = state._replace(unsent=unsent, optimizers=optimizers)
        return message, state, validate(state, end, batch.outer)

    def combine(messages, state, batch):
        """Return one node's new model, its validation loss, and all scores."""
        like = jax.tree.map(lambda a: jnp.zeros(a.shape, a.dtype), state.y)

        def decode(message):
            return codec.decompress(message, like)

        weights = outer_step * jax.nn.softmax(state.x)
        y = _add_weighted(state.y, weights, messages, decode)
        value, gradient = jax.value_and_grad(validate, 1)(state, y, batch)
        scores = jax.lax.map(lambda m: optax.tree.vdot(decode(m), gradient), messages)
        return y, value, (outer_step * scores).astype(state.x.dtype)

    def reweight(state, scores):
        """Update the logits of one node; return its state and the gradient in x."""
        weights = jax.nn.softmax(state.x)
        centered = scores - jnp.vdot(weights, scores, precision="highest")
        updates, upper = x_opt.update(centered, state.optimizers.x, state.x)
        x = optax.apply_updates(state.x, updates)
        optimizers = state.optimizers._replace(x=upper)
        return state._replace(x=x, optimizers=optimizers), weights * centered

    @nodes.on_blocks
    def combine_all(state, batch, *, messages):
        return _trees.by_row(functools.partial(combine, messages), state, batch)

    def step(key, state, batch):
        _check.key(key)
        _check.kind(state, SourceState, "state", "method.init(x, y)")
        example = "dbo.data.samplers.fresh_rounds(sampler, 8)"
        _check.kind(batch, InnerBatches, "batch", example)
        _check.stacked(batch.inner, "batch.inner", plan.n, axis=1)
        keys = nodes.keys(key, state.x)
        message, state, alone = nodes.vmap(train)(keys, state, by_node(batch))
        with forwarding(plan):
            messages = nodes.gather(message)
        y, losses, scores = combine_all(state, batch.outer, messages=messages)
        # Only node i knows f(y_i), and the mean divides its entry by n.
        gaps = (plan.n * standalone * (alone - losses)).astype(scores.dtype)
        scores += gaps[:, None] * jnp.eye(plan.n, dtype=scores.dtype)
        with forwarding(plan):
            mean = jnp.broadcast_to(nodes.mean(scores), scores.shape)
        state, d_x = nodes.vmap(reweight)(state._replace(y=y), mean)

        first, second = (_trees.nbytes(nodes.one(sent)) for sent in (message, scores))
        local_steps = len(jax.tree.leaves(batch.inner)[0])
        upper = nodes.node_mean(losses)
        metrics = Metrics(
            upper,
            _trees.norm(nodes.node_mean(d_x)),
            Variables(nodes.consensus_error(state.x), nodes.consensus_error(y)),
            plan.traffic(first) + plan.traffic(second),
            Calls(gradients=local_steps + 1),
            hyperobjective=upper,
        )
        return state, metrics

    return solving(Algorithm(init, step), LowerLevel(other="weights the nodes by x"))


def _local_steps(
    loss: Callable[[Tree, Tree], jax.Array],
    optimizer: optax.GradientTransformation,
    y: Tree,
    state: State,
    batches: Tree,
) -> tuple[Tree, State]:
    """Take one step of the optimizer on each batch."""

    def step(carry, batch):
        y, state = carry
        updates, state = optimizer.update(jax.grad(loss)(y, batch), state, y)
        return (optax.apply_updates(y, updates), state), None

    return jax.lax.scan(step, (y, state), batches)[0]


def _add_weighted(
    y: Tree, weights: jax.Array, messages: Payload, decode: Callable[[Payload], Tree]
) -> Tree:
    """Add the weighted sum of the messages; one of them is decoded at a time."""

    def add(total, pair):
        weight, message = pair
        return optax.tree.add(total, _trees.scaled(weight, decode(message))), None

    return jax.lax.scan(add, y, (weights, messages))[0]
