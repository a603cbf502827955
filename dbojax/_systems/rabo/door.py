"""Check the arguments of RABO and RAFBO, and build their fleet and their oracle."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Unpack

import jax
import numpy as np

from dbojax import _joined, nodes
from dbojax._compose.compose import solution_of
from dbojax._compose.settings import Step, StepSize
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import LowerLevel, lower_level, solving
from dbojax._helpers._traits import declare, declared
from dbojax._systems.rabo import submodels
from dbojax._systems.rabo.labels import rows_as_units
from dbojax._systems.rabo.local_steps import WithLowerStep
from dbojax._systems.rabo.on_clients import with_one_row
from dbojax._systems.rabo.published import one_step, perturbed
from dbojax._systems.rabo.rescaling import chosen, default_rule
from dbojax._systems.rabo.rounds import federated
from dbojax._systems.rabo.rules import Rule
from dbojax._systems.rabo.settings import Rabo, Rafbo
from dbojax._systems.rabo.submodels import FederatedChannel
from dbojax.base import Algorithm, Compressor, Oracle, Problem, State, Tree
from dbojax.hypergradients._bounds import Bounds
from dbojax.oracles import finite_difference


@_printing.as_call
def rafbo(
    problem: Problem,
    *,
    capacities: Sequence[float] | np.ndarray | None = None,
    labels: tuple[Tree, Tree] | None = None,
    participants: int | Mapping[float, int] | None = None,
    compressor: Compressor | None = None,
    rule: Rule | None = None,
    upper_step: Step,
    lower_step: StepSize,
    channel: FederatedChannel | None = None,
    oracle: Callable[[Problem], Oracle] | None = None,
    estimator: str = "difference",
    perturbation: float | jax.Array = 1e-2,
    bounds: Bounds | None = None,
    **settings: Unpack[Rafbo],
) -> Algorithm:
    r"""RAFBO: train sub-models with first derivatives only; all clients share y.

    The masks :math:`m^x_i` and :math:`m^y_i` are 1 for the entries that client i holds.
    It updates :math:`x_i = m^x_i \odot x`, :math:`y_i = m^y_i \odot y` and
    :math:`z_i = m^y_i \odot z` together. With :math:`\delta = r / \|z_i\|`,

    .. math::
        d_y &= \nabla_y g, \\
        d_z &= \frac{\nabla_y g(x_i, y_i + \delta z_i)
        - \nabla_y g(x_i, y_i - \delta z_i)}{2 \delta} - \nabla_y f, \\
        d_x &= \nabla_x f - \frac{\nabla_x g(x_i, y_i + \delta z_i)
        - \nabla_x g(x_i, y_i - \delta z_i)}{2 \delta}.

    The server averages every entry over the clients that hold it. If the clients hold
    different parts, a bias remains. It is larger if these parts never change.

    The bias is large if an entry of y depends on an entry of x that a client does not
    hold, since that client computes with zero in its place. Give such entries one group
    in ``labels``, as in the example, or pass ``keep=True``, which needs the whole model
    at each client.

    If hidden layers are cut, the sub-models are rescaled, so that the server's network
    predicts on the right scale. See ``rescale`` of :func:`~dbojax.federated.federated`.

    Args:
        problem: objectives of one client; g strongly convex in y.
        capacities: for each client, the fraction in (0, 1] of each layer's units that
            it holds. At least one client needs capacity 1.
        labels: the groups of units in x and in y, e.g. from
            :meth:`dbojax.models.Model.labels`; see
            :func:`~dbojax.federated.layout`. Clients compute on arrays of
            their own width. Without labels, small clients need a ``rule`` or ``keep``,
            and only vectors can be cut. Each entry is then a unit, each vector is cut
            independently of the others, and clients compute at full width.
        participants: number of clients in a round; by default all.
        compressor: of the clients' messages; by default nothing is compressed. A biased
            one, e.g. ``top_k``, leaves an error in x unless ``error_feedback=True``.
        rule: selects the units of a client; by default ``dbo.federated.staggered()``.
            With ``rescale``, the default windows keep the same units together, unless
            at most one client in 20 has capacity 1.
        upper_step: local step size of x, or a schedule of the round number; or an
            optax transform, which the server applies to the mean hypergradient.
        lower_step: local step size of y, or a schedule.
        channel: instead of the first five keyword arguments, any fleet of clients:
            ``dbo.federated.channel(dbo.federated.fleet(layout, capacities, rule))``.
        oracle: function that makes local directions from the objectives, instead of
            ``estimator``, e.g. ``dbo.oracles.soba`` for exact products.
        estimator: ``"difference"``, as above. ``"one_step"`` replaces the inverse
            Hessian by ``lower_step`` times the identity, which is cheaper but biased.
            ``"perturbed"`` compares the minimizer of g with that of :math:`g + r f`.
        perturbation: r; 0.01 to 0.1 in float32, about 1e-4 in float64.
        bounds: ``(low, high)`` of x, as in :func:`~dbojax.federated.federated`.
        settings: further arguments of :func:`~dbojax.federated.federated`, e.g.
            ``local_steps``, ``sample``, ``clip`` or a ``downlink`` compressor.

    Returns:
        An algorithm that sends x, y and z of each sub-model to the server and back. The
        masks are sent only if the rule reads the values, as ``magnitude`` does.

    Examples:
        >>> p = dbo.Problem(lambda x, y, b: jnp.sum((y - b) ** 2),
        ...                 lambda x, y, b: jnp.sum((y - x) ** 2))
        >>> method = rafbo(p, capacities=[1.0, 0.5, 0.5], labels=("unit", "unit"),
        ...                upper_step=0.1, lower_step=0.3, extracted=False)
        >>> state = method.init(jnp.zeros((1, 8)), jnp.zeros((1, 8)))
        >>> batch = jnp.ones((3, 8))
        >>> state, history = dbo.run(method, jax.random.key(0), state, batch, 90)
        >>> bool(jnp.allclose(state.x, 1.0, atol=1e-3))
        True

    References:
        Our formulation of arXiv:2512.24667. The directions are our reading of FdeHBO,
        arXiv:2312.03807, without its momentum.
    """
    _check.keywords(settings, federated)
    if oracle is None:
        oracle = _oracle(estimator, perturbation, lower_step)
    method = functools.partial(
        federated,
        problem,
        upper_step=upper_step,
        lower_step=lower_step,
        oracle=oracle,
        bounds=bounds,
    )
    if channel is not None:
        replaced = capacities, labels, participants, compressor, rule
        _check.that(
            all(each is None for each in replaced),
            "`channel` replaces `capacities`, `labels`, `participants`, `compressor` "
            "and `rule`. Pass one or the other.",
        )
        return method(channel=channel, **settings)
    if capacities is None:
        raise ValueError("The clients need `capacities`, e.g. `[1.0, 0.5, 0.25]`.")
    settings.setdefault("extracted", labels is not None)
    if labels is not None:
        is_pair = isinstance(labels, tuple | list) and len(labels) == 2
        _check.that(is_pair, "`labels` must be a pair: those of x, and those of y.")
    order, aligned = settings.get("rescale"), settings.get("aligned")
    if np.min(capacities) < 1 and not settings.get("keep"):
        _check.that(
            labels is not None or rule is not None,
            "Small clients need `labels`, or they compute with zeros for unrelated "
            "entries, which biases x. Give entries that belong together one group, "
            'e.g. `labels=("unit", "unit")` or `labels=(None, model.labels())`, or '
            "pass `keep=True`. To cut each vector by itself, pass "
            "`rule=dbo.federated.staggered()`.",
        )
        order = chosen(labels, order, rule is not None) if labels else order
    settings["rescale"] = order or False

    def for_shapes(x: Tree, y: Tree) -> Algorithm:
        layout = _layout(x, y, labels, capacities)
        windows = rule or default_rule((layout.x, layout.y), order, capacities, aligned)
        fleet = submodels.fleet(layout, capacities, windows, participants)
        return method(channel=submodels.channel(fleet, compressor), **settings)

    def step(key, state, batch, **mask):
        return for_shapes(state.x, state.y).step(key, state, batch, **mask)

    def joined(state: State) -> State:
        return _joined.joined_state(for_shapes(state.x, state.y).step, state)

    def on_clients(x: Tree, y: Tree, *options: Any) -> Any:
        of_shapes: Any = declared(for_shapes(*with_one_row(x, y)).step).on_clients
        return of_shapes(x, y, *options)

    declare(step, joined_state=joined, common=participants is not None)
    any_shapes = Algorithm(lambda x, y: for_shapes(x, y).init(x, y), step)
    declare(*any_shapes, on_clients=on_clients)
    whole_model, is_personal = oracle(problem), settings.get("personal", False)
    inner = lower_level(whole_model).inner
    level = LowerLevel(lambda _: is_personal, inner, bounds=bounds)
    level = level._replace(sample=settings.get("sample"))
    solving(any_shapes, level, problem)
    return any_shapes.with_solution(solution_of(whole_model))


def _layout(
    x: Tree, y: Tree, labels: tuple[Tree, Tree] | None, capacities: Any
) -> submodels.Layout:
    """Return the groups of units of stacked variables."""
    if not _trees.is_abstract((x, y)):
        x, y = _trees.floating(x, "x"), _trees.floating(y, "y")
    x, y = nodes.one((x, y))
    x, y = _joined.split((x, y))
    if labels is not None:
        return submodels.layout(x, y, labels)
    _check.that(
        np.all(np.equal(capacities, 1))
        or all(a.ndim == 1 for a in jax.tree.leaves((x, y))),
        "Variables other than vectors need `labels`, which say where to cut them. For "
        "a flax model as x, write `labels=(model.labels(), None)`; as y, swap the two.",
    )
    return submodels.layout(x, y, rows_as_units(x, y))


@_printing.as_call
def rabo(
    problem: Problem,
    *,
    capacities: Sequence[float] | np.ndarray | None = None,
    labels: tuple[Tree, Tree] | None = None,
    upper_step: Step,
    lower_step: StepSize,
    inner_steps: int = 1,
    personal: bool = True,
    bounds: Bounds | None = None,
    **settings: Unpack[Rabo],
) -> Algorithm:
    r"""RABO: train sub-models with first derivatives only; every client has its own y.

    .. math::
        \min_x \tfrac1M \textstyle\sum_i f_i(x, y_i^*(x)), \quad
        y_i^*(x) = \arg\min_y g_i(x, y)

    A client first takes ``inner_steps`` steps of y. Then it updates x, y and z
    together, as in :func:`rafbo`. It stores its y and z at full width; entries that it
    does not hold in a round keep their values. To train the same part of y in all
    rounds, use ``dbo.federated.fleet(..., frozen=layout.lower_groups)``.

    Args:
        problem: objectives of one client; g strongly convex in y.
        capacities: for each client, the fraction in (0, 1] of each layer's units that
            it holds. At least one client needs capacity 1.
        labels: the groups of units in x and in y, as for :func:`rafbo`.
        upper_step: local step size of x, or a schedule of the round number; or an
            optax transform, which the server applies to the mean hypergradient.
        lower_step: local step size of y, or a schedule.
        inner_steps: number of steps of y alone, which each client takes first.
        personal: give every client its own y and z. False shares them, as in
            :func:`rafbo`.
        bounds: ``(low, high)`` of x, as in :func:`~dbojax.federated.federated`.
        settings: further arguments of :func:`rafbo`.

    Returns:
        An algorithm that sends x of each sub-model to the server and back. ``y`` and
        ``z`` of its state have one row per client.

    Examples:
        >>> model = dbo.models.from_flax(dbo.models.MLP((8,), 1), jnp.ones((1, 4)))
        >>> loss = lambda x, y, inputs: jnp.mean((model.apply(x | y, inputs) - 1) ** 2)
        >>> method = rabo(dbo.Problem(loss, loss), capacities=[1.0, 0.5, 0.25],
        ...               labels=dbo.models.split(model.labels(), "head"),
        ...               upper_step=0.01, lower_step=0.1)
        >>> x, y = dbo.models.split(model.params, "head")
        >>> state = method.init(*dbo.replicate((x, y), 3))
        >>> _, metrics = method.step(jax.random.key(0), state, jnp.ones((3, 5, 4)))
        >>> metrics.traffic.total / (2 * metrics.traffic.message)  # 1 + 0.5 + 0.25
        1.75

    References:
        Our formulation of arXiv:2512.24667.
    """
    return rafbo(
        problem,
        capacities=capacities,
        labels=labels,
        upper_step=upper_step,
        lower_step=lower_step,
        inner_steps=inner_steps,
        personal=personal,
        bounds=bounds,
        **settings,
    )


def _oracle(estimator, perturbation, lower_step) -> Callable[[Problem], Oracle]:
    """Return the function that makes the directions of this estimator."""
    makers = {
        "difference": lambda p: finite_difference(p, perturbation),
        "one_step": WithLowerStep(
            lambda p, s: one_step(p, perturbation, s), lower_step
        ),
        "perturbed": lambda p: perturbed(p, perturbation),
    }
    if estimator not in makers:
        raise ValueError(f"`estimator` must be in {list(makers)}; got {estimator!r}.")
    return makers[estimator]
