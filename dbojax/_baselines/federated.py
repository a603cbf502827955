"""Other federated bilevel methods: SimFBO, ShroFBO, FedBiO and FedNest.

The published methods train whole models. Here clients may also hold sub-models.
"""

import math
from collections.abc import Callable, Sequence
from typing import Unpack

import jax
import jax.numpy as jnp
import optax

from dbojax._compose.settings import StepSize
from dbojax._compose.step_sizes import size_at
from dbojax._helpers import _check, _printing, _trees
from dbojax._helpers._lower_level import LowerLevel, solving
from dbojax._systems.rabo.clients import Client, Local, Round, at_clients, collect
from dbojax._systems.rabo.exchange import average, encode, part_bytes
from dbojax._systems.rabo.local_steps import moved
from dbojax._systems.rabo.rescaling import of_fleet
from dbojax._systems.rabo.rounds import (
    FederatedChannel,
    Sample,
    begin_round,
    federated,
    report,
    start,
    step_sizes,
)
from dbojax._systems.rabo.settings import Federated, LocalSteps, Normalised
from dbojax.base import Algorithm, Calls, Channel, Problem, Tree, by_level
from dbojax.hypergradients.linear import TRUSTED
from dbojax.oracles import soba


@_printing.as_call
def simfbo(problem: Problem, **settings: Unpack[Federated]) -> Algorithm:
    r"""SimFBO: sum local directions of x, y and z, then step at the server.

    Client i takes K local steps. Each of them computes the directions of x, y and z at
    the same point. The client sends :math:`q_i`, the sums of its directions, and the
    server updates

    .. math::
        x \leftarrow x - \gamma_x \alpha\, \bar q^x, \quad
        y \leftarrow y - \gamma_y \beta\, \bar q^y, \quad
        z \leftarrow \Pi_r(z - \gamma_z \eta\, \bar q^z).

    Args:
        problem: objectives of one client.
        settings: arguments of :func:`~dbojax.federated.federated`. K is
            ``local_steps``, the gammas are ``server_steps``, and r is ``clip``.

    References:
        Yang, Xiao and Ji (2023), arXiv:2305.19442. Here all clients and all local steps
        have equal weights, and the sign of z is our convention.
    """
    return federated(problem, **settings)


@_printing.as_call
def shrofbo(problem: Problem, **settings: Unpack[LocalSteps]) -> Algorithm:
    r"""ShroFBO: SimFBO with clients that take different numbers of local steps.

    Each client's sum is divided by its number of steps, and multiplied by the mean
    number,

    .. math:: q_i \leftarrow q_i\, \bar K / K_i, \quad
        \bar K = \tfrac1{|S|} \textstyle\sum_i K_i

    In SimFBO, clients with more steps have more weight. Here all have the same.

    Args:
        problem: objectives of one client.
        settings: arguments of :func:`~dbojax.federated.federated`, except
            ``normalise``.

    References:
        Yang, Xiao and Ji (2023), arXiv:2305.19442. Here all clients and all local steps
        have equal weights.
    """
    return federated(problem, normalise=True, **settings)


@_printing.as_call
def fedbio(
    problem: Problem,
    *,
    local_steps: int | Sequence[int] = 5,
    **settings: Unpack[Normalised],
) -> Algorithm:
    r"""FedBiO: average x, y and z over the clients after every K local steps.

    .. math::
        v \leftarrow \tfrac1{|S|} \textstyle\sum_{i \in S} v_i^{(K)}
        \quad \text{for } v \in \{x, y, z\}

    Args:
        problem: objectives of one client.
        local_steps: K, or one number for each level of ``fleet.levels``.
        settings: further arguments of :func:`~dbojax.federated.federated`.

    References:
        Our formulation of Li, Huang and Huang (2023), arXiv:2302.06701, written from
        memory; we have not checked the listing. In each local step, the directions of
        x, y and z are computed at the same point.
    """
    return federated(problem, local_steps=local_steps, **settings)


@_printing.as_call
def fednest(
    problem: Problem,
    *,
    channel: FederatedChannel,
    upper_step: StepSize,
    lower_step: StepSize,
    linear_step: StepSize | None = None,
    clip: float = math.inf,
    inner_rounds: int = 1,
    inner_steps: int = 1,
    terms: int = 5,
    local_steps: int = 1,
    reduced: bool = True,
    sample: Sample | None = None,
    extracted: bool = True,
    rescale: Tree = None,
) -> Algorithm:
    r"""FedNest: solve for y, then for z by a Neumann series, then move x.

    A bar denotes the mean over the participants. A step is

    .. math::
        y_i &\leftarrow y_i - \beta\,(\nabla_y g_i(x, y_i) - \nabla_y g_i(x, y)
            + \overline{\nabla_y g}(x, y)), \quad y \leftarrow \bar y_i, \\
        z &= \eta \textstyle\sum_{k=0}^N c_k, \quad c_0 = \overline{\nabla_y f}, \quad
            c_{k+1} = c_k - \eta\, \overline{\nabla^2_{yy} g\, c_k}, \\
        x_i &\leftarrow x_i - \alpha\,(\nabla_x f_i(x_i, y) - \nabla_x f_i(x, y)
            + \bar h), \quad h_i = \nabla_x f_i - \nabla^2_{xy} g_i\, z, \quad
            x \leftarrow \bar x_i.

    Args:
        problem: objectives of one client.
        channel: clients and uplink, from ``dbo.federated.channel``. The uplink is a
            compressor or None. The same clients take part in the whole step. If they
            hold sub-models, each entry is averaged over the clients that hold it.
        upper_step: alpha, the local step size of x. All three step sizes may be
            schedules of the number of steps.
        lower_step: beta, the local step size of y.
        linear_step: eta, at most 1 / (largest eigenvalue of the Hessian of g); by
            default ``lower_step``.
        clip: largest norm of z; a longer z is scaled down.
        inner_rounds: number of averages of y in each step.
        inner_steps: number of local steps of y before each average.
        terms: N, the number of Hessian products in the series.
        local_steps: number of local steps of x.
        reduced: correct the local steps of y by the mean gradient, as above (SVRG).
            False follows each client's own g, and saves one round of communication per
            average. The clients then drift apart if their data differ.
        sample: function ``(key, one client's data) -> batch``, called for each local
            step. The mean gradients, the series and h use all data of a client.
        extracted: compute on smaller arrays, which hold only the sub-model. False
            computes at full width, with zeros outside the sub-model.
        rescale: as in :func:`~dbojax.federated.federated`.

    Returns:
        An algorithm. Each step has ``inner_rounds`` exchanges with the server for y
        (twice as many if ``reduced``), N + 1 for the series, and two for x.

    References:
        Tarzanagh, Li, Thrampoulidis and Oymak (2022), arXiv:2205.02215. As in the
        authors' code, the series is summed, not stopped at a random term. Unlike in
        their code, every term is averaged over the clients.
    """
    _check.kind(channel, FederatedChannel, "channel", "dbo.federated.channel(fleet)")
    if isinstance(channel.uplink, Channel):
        raise ValueError("`fednest` needs a compressor as uplink; got a channel.")
    counts = inner_rounds, inner_steps, terms, local_steps
    if min(inner_rounds, inner_steps, terms + 1, local_steps) < 1:
        raise ValueError(f"Numbers of steps must be >= 1, `terms` >= 0; got {counts}.")
    slopes = inner_rounds * (2 * inner_steps + 1 if reduced else inner_steps)
    calls = Calls(gradients=slopes + 2 + 2 * local_steps, products=terms + 1)
    sizes = step_sizes(upper_step, lower_step, linear_step)
    local = Local(problem, sample, extracted, rescale=of_fleet(channel.fleet, rescale))

    def step(key, state, batch):
        round_ = begin_round(channel, local, key, state, batch)
        keys = jax.random.split(round_.key_up, 3)
        alpha, beta, eta = (size_at(size, state.round) for size in sizes)
        x, y = round_.server.x, round_.server.y
        rounds = inner_rounds, inner_steps, reduced
        y = _solve_lower(round_, rounds, keys[0], beta, x, y)
        z, rest = _sum_series(round_, terms, keys[1], eta, x, y)
        rest = jnp.where(_trees.norm(z) > clip, 1, rest)  # z is scaled down below
        z = _trees.clip(clip)(z)
        h, x = _move_upper(round_, local_steps, keys[2], alpha, x, y, z)

        def loss(client, shared, own):
            del own
            point = map(client.start, ("x", "y"), shared, strict=True)
            return client.problem.upper(*point, by_level(client.batch())[0])

        upper = collect(round_, at_clients(round_, loss, (x, y))).mean()
        state = state._replace(
            x=_trees.as_row(x),
            y=_trees.as_row(y),
            z=_trees.as_row(z),
            round=state.round + 1,
        )
        means = inner_rounds * (2 if reduced else 1) + terms + 1  # of trees like y
        up = 2 * part_bytes(round_, "x") + means * part_bytes(round_, "y")
        down = [part_bytes(round_, name, down=True) for name in ("x", "y")]
        down = 2 * down[0] + (means + 1) * down[1]
        costs = up, down, 2 * (means + 2), calls
        metrics = report(round_, upper, _trees.norm(h), *costs)
        return state, metrics._replace(ok=rest <= TRUSTED, error=jnp.minimum(rest, 1))

    made = Algorithm(lambda x, y: start(channel, soba(problem), x, y), step)
    return solving(made, LowerLevel(sample=sample), problem)


def _gradient(client: Client, level: str, name: str) -> Callable[..., Tree]:
    """Return the gradient of an objective in x or y, shortened like its sub-model."""
    gradient = jax.grad(getattr(client.problem, level), "xy".index(name))
    return lambda x, y, batch: client.restrict(name, gradient(x, y, batch))


def _mean(round_: Round, name: str, key, f: Callable, *values) -> Tree:
    """Average ``f(client, *values)`` over the clients.

    ``values`` are pairs of a name, "x" or "y", and a tree with the structure of that
    variable. The result has the structure of the variable ``name``.
    """
    names, shared = zip(*values, strict=True)

    def own_part(client: Client, shared, own):
        del own
        cut = map(client.start, names, shared, strict=True)
        return encode(round_, key, client, client.part(name, f(client, *cut)))

    return average(round_, name, key, at_clients(round_, own_part, shared))[0]


def _solve_lower(round_: Round, rounds, key, step_size, x, y) -> Tree:
    """Take the local steps of y, and average them in each round (FedInn)."""
    inner_rounds, inner_steps, reduced = rounds

    def slope(client, x, y):
        return _gradient(client, "lower", "y")(x, y, by_level(client.batch())[1])

    def one_average(turn, y):
        key_slope, key_move = jax.random.split(jax.random.fold_in(key, turn))
        mean = y
        if reduced:
            mean = _mean(round_, "y", key_slope, slope, ("x", x), ("y", y))

        def descend(client, x, first, mean):
            gradient = _gradient(client, "lower", "y")

            def one(k, y):
                own = jax.random.fold_in(client.key, turn * inner_steps + k)
                _, data = by_level(client.batch(own))
                d_y = gradient(x, optax.tree.cast_like(y, first), data)
                if reduced:
                    d_y = _corrected(d_y, mean, gradient(x, first, data))
                return moved(y, step_size, d_y)

            return _change(inner_steps, one, first)

        values = ("x", x), ("y", y), ("y", mean)
        return _added(y, _mean(round_, "y", key_move, descend, *values))

    return jax.lax.fori_loop(0, inner_rounds, one_average, y)


def _sum_series(round_: Round, terms: int, key, step_size, x, y) -> tuple:
    """Sum the Neumann series for z; every term is a mean over the clients (FedIHGP).

    Return the sum, and the norm of the last term divided by that of the first, which
    estimates the relative error of the sum.
    """

    def first(client, x, y):
        return _gradient(client, "upper", "y")(x, y, by_level(client.batch())[0])

    def product(client, x, y, term):
        gradient, data = _gradient(client, "lower", "y"), by_level(client.batch())[1]
        return jax.jvp(lambda y: gradient(x, y, data), (y,), (term,))[1]

    def one(k, carry):
        term, total = carry
        key_term = jax.random.fold_in(key, k + 1)
        values = ("x", x), ("y", y), ("y", term)
        term = moved(term, step_size, _mean(round_, "y", key_term, product, *values))
        return term, _added(total, term)

    term = _mean(round_, "y", jax.random.fold_in(key, 0), first, ("x", x), ("y", y))
    last, total = jax.lax.fori_loop(0, terms, one, (term, _trees.widened(term)))
    rest = _trees.norm(last) / jnp.maximum(_trees.norm(term), 1e-30)
    z = jax.tree.map(lambda leaf: _trees.times(step_size, leaf), total)
    return optax.tree.cast_like(z, y), rest


def _move_upper(round_: Round, steps: int, key, step_size, x, y, z) -> tuple:
    """Return the mean hypergradient and the new x (FedOut)."""

    def hypergradient(client, x, y, z):
        above, below = by_level(client.batch())
        gradient = jax.grad(client.problem.lower, 1)
        (cross,) = jax.vjp(lambda x: gradient(x, y, below), x)[1](z)
        direct = jax.grad(client.problem.upper)(x, y, above)
        return client.restrict("x", jax.tree.map(jnp.subtract, direct, cross))

    def descend(client, first, h, y):
        gradient = _gradient(client, "upper", "x")

        def one(k, x):
            # Local steps of y fold in 0, 1, ..., so these fold in -1, -2, ...
            data, _ = by_level(client.batch(jax.random.fold_in(client.key, -1 - k)))
            own = gradient(first, y, data)
            now = gradient(optax.tree.cast_like(x, first), y, data)
            return moved(x, step_size, _corrected(now, h, own))

        return _change(steps, one, first)

    key_h, key_x = jax.random.split(key)
    h = _mean(round_, "x", key_h, hypergradient, ("x", x), ("y", y), ("y", z))
    values = ("x", x), ("x", h), ("y", y)
    return h, _added(x, _mean(round_, "x", key_x, descend, *values))


def _change(steps: int, step: Callable, first: Tree) -> Tree:
    """Return the change of a variable in local steps, added up in at least float32."""
    start = _trees.widened(first)
    last = jax.lax.fori_loop(0, steps, step, start)
    return optax.tree.cast_like(_trees.difference(last, start), first)


def _corrected(direction, mean, own):
    return jax.tree.map(lambda d, m, o: d + (m - o), direction, mean, own)


def _added(v, change):
    return jax.tree.map(jnp.add, v, change)
