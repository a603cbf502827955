"""`dbo.minimize`: check the arguments, run a method, and measure the status."""

import functools
import os
from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import numpy as np
import scipy  # loads `optimize` when the annotation of `bounds` is read

from dbojax._helpers import _check, _trees, _warnings
from dbojax._runner._agreement import ADVICE
from dbojax._runner.callbacks import ordered
from dbojax._solver import _lower, _method, _newton, _opaque, _search, _status
from dbojax._solver._early_stopping import EVALUATIONS, EarlyStopping
from dbojax._solver._field import FieldNode, FieldNodes
from dbojax._solver._node import Node
from dbojax._solver._personal import PersonalNodes, own_data
from dbojax._solver._questions import Nodes, Remote, flat
from dbojax._solver._run_method import run_method
from dbojax._solver._run_newton import run_newton
from dbojax._solver._solution import End, Solution
from dbojax.base import (
    Algorithm,
    Equilibrium,
    Problem,
    Tree,
    by_level,
    has_lower,
    rewrapped,
)
from dbojax.data import _holdout
from dbojax.data.padding import check_padding
from dbojax.hypergradients import _broken
from dbojax.hypergradients._bounds import Bounds, as_pair, box
from dbojax.hypergradients._roots import SMALL
from dbojax.nodes import _sites
from dbojax.nodes.placing import at_this_process

_ROUNDS = 3000
_EVERY = 50  # steps of a method between callbacks
_LARGEST = 4096  # entries of y up to which the nodes can send Hessians
_MARGIN = 200  # Newton's method stops at a progress this far below the tolerance


def minimize(
    problem: Problem,
    x0: Tree,
    y0: Tree,
    data: Tree = None,
    *,
    method: Callable[..., Algorithm] | None = None,
    personal: bool | None = None,
    bounds: Bounds | scipy.optimize.Bounds | None = None,
    rtol: float = 0.02,
    max_rounds: int | None = None,
    hessian: bool | None = None,
    steps: int | None = None,
    batch_size: int | None = None,
    key: jax.Array | None = None,
    with_keys: bool = False,
    hold_out: float | None = None,
    check_rounds: int = 3000,
    callbacks: Sequence[Callable] = (),
    progress: bool = False,
    checkpoint: str | os.PathLike | None = None,
    resume: Solution | Literal[False] | None = None,
) -> Solution:
    r"""Solve a bilevel problem, and measure whether the result is a solution.

    .. math::
        \min_x F(x) = \frac1n \sum_i f_i(x, y^*(x)), \quad
        y^*(x) = \operatorname*{arg\,min}_y \frac1n \sum_i g_i(x, y)

    With ``personal=True``, node i has its own :math:`y_i^*(x)`, which minimizes
    :math:`g_i` alone. Then only x, losses and hypergradients travel.

    The default is a distributed Newton method: y takes Newton steps, and x takes
    projected L-BFGS steps in units of each leaf's initial size. It needs full batches
    and a server, which uses only means over the nodes. Each mean is one round. With
    real clients, the server sees each client's answer.

    If the lower level is an :func:`equilibrium`, y is the root of the mean field, whose
    Jacobian J replaces the Hessian. JAX must be able to differentiate the field twice
    in reverse mode. y must be shared, and real clients are refused. A product with J
    and its transpose takes two rounds, which may exceed a budget by one. The status is
    ``"lower level"`` if no root is found, if an eigenvalue λ of J has a real part below
    -0.001 abs(λ), or if J is singular where f changes. So it is if J, with normalized
    columns, has a condition number above 1 / (100 eps): 8e4 in float32, at most 1e7.
    Products square the condition, and end near 1e3, or earlier for a large y. If y has
    over 256 entries and ``hessian`` is not set, Arnoldi's method checks its stability
    in up to 1600 rounds, or else the status is ``"unchecked"``. The check
    does not look for other roots. It judges a method's y by its relative distance and
    by its effect on f, so large entries can hide an error in small ones that f ignores.

    After any method, a check solves the lower level at x and at x0, and probes its
    curvature. It then descends from a perturbed x, and takes long steps across
    plateaus. It changes neither x nor y. A failure is a status and a warning;
    ``"budget spent"`` does not warn after the given ``steps`` or a callback, nor does
    ``"unchecked"`` with ``check_rounds=0``.

    ==========================  ========================================================
    status                      meaning
    ==========================  ========================================================
    ``"success"``               x is a local minimum within ``rtol``, and y is solved
    ``"budget spent"``          F still falls
    ``"worse than the start"``  F(x) > F(x0)
    ``"lower level"``           y is unsolved, or g is unbounded, singular or not smooth
    ``"not finite"``            an objective or an iterate is NaN or infinite
    ``"no minimum"``            F keeps falling as x runs away
    ``"stalled"``               progress ended at a kink, a plateau or rounding errors
    ``"unchecked"``             the check was off, out of rounds, or interrupted
    ``"client absent"``         a real client has not answered; the run can resume
    ==========================  ========================================================

    The status is also ``"lower level"`` if a ``stop_gradient`` separates the gradient
    of g in y from its values, as a TD target does. Write such a lower level as an
    :func:`equilibrium`, whose field must not be detached either. The check misses a
    ``stop_gradient`` of x, one that changes only second derivatives, and one that
    follows a ``while_loop`` or a callback. A straight-through quantizer passes only if
    its grid is fine compared with the entries of y.

    If an inner solver starts afresh in each step, as in MAML, its last iterate is
    ``y*(x)``. The check then differentiates it in reverse mode, whose memory grows with
    the inner steps. If JAX cannot do that, the check assumes that y minimizes g. For a
    solver that is not JAX, it only compares f with f at the start, unless a given g
    yields the same F. An ``Algorithm`` of your own counts as having a shared y, unless
    its function takes ``personal`` and you pass ``personal=True``. With a personal y,
    too few inner steps leave a bias, which the check reports as a remaining decrease of
    F.

    With ``hold_out``, a node that is too small to give a sample does not count in the
    held-out loss, and a missing value that makes this loss NaN is an error. If all
    nodes are that small, some give one sample each; without ``dbo.shards``, another of
    their samples then counts twice. A ``checkpoint`` keeps its best iterate unless the
    held-out samples change, so use a new directory for new data.

    Args:
        problem: objectives of one node; the lower one is twice differentiable.
        x0: initial upper variable, without a node axis.
        y0: initial lower variable, without a node axis.
        data: all data, from ``dbo.shards`` or stacked over the nodes, on one device or
            on a mesh; or real clients, see :func:`dbojax.distributed.flower.clients`.
            On one machine, write ``dbo.replicate(dbo.Batch(valid, train), 1)``. None
            is one node without data.
        method: None for Newton's method, or a function of ``dbo.algorithms`` or
            ``dbo.federated``. It gets ``problem``, and ``steps`` and ``personal`` if it
            takes them. Bind its other arguments with ``functools.partial``.
        personal: whether each node has its own y, so that ``result.y`` has a node axis.
            Between processes, it has NumPy arrays in which the rows of other processes
            are NaN; ``dbo.place(result.y, mesh)`` joins them to global arrays.
            By default ``method`` decides, and Newton's method shares y. A value that
            contradicts ``method`` is refused.
        bounds: ``(low, high)``, for Newton's method or one that takes them; each is
            None, a number, or a tree or prefix like x. A ``scipy.optimize.Bounds``
            refers to the flattened leaves of x. No objective is evaluated outside;
            ``x0`` is clipped. ``bounds=(x0, x0)`` solves the lower level alone, e.g.
            for new data at a learned x.
        rtol: success means that the check lowers F by at most
            ``rtol * (F(x0) - F(x))``, and by at most ``10 * rtol * abs(F(x))`` where
            it moves x by over 5 %. After a start at the solution, it allows up to
            ``rtol / 200 * abs(F(x))``; rounding errors never count. Newton's method
            runs until five iterations together lower F by less than 0.5 % of this
            tolerance. Once F has fallen by over ``10 * abs(F(x))``, that stopping rule
            scales with ``abs(F(x))`` instead, as long as x still moves.
        max_rounds: budget of Newton's method; by default 3000. Other methods refuse it.
        hessian: whether Newton's method and the check send whole Hessians in y, or
            Hessian-vector products in more rounds. By default they send Hessians if y
            has at most 256 entries; the limit is 4096. A personal y needs neither.
            The check of a field with at most 256 entries always takes one Jacobian.
        steps: number of steps of ``method``. Newton's method refuses it.
        batch_size: minibatch size of ``method`` per node; None for full batches.
            Newton's method refuses it.
        key: PRNG key of ``method``; by default ``jax.random.key(0)``. Newton's method
            refuses it.
        with_keys: the objectives get ``(samples, key)``, e.g. for dropout. In the steps
            of ``method``, each step, node and level has a new key. For held-out losses
            and the check, the key is None, and the objectives must not be random.
            It needs ``data`` and a ``method``. That method cannot be ``saba``, which
            stores a gradient for each batch.
        hold_out: early stopping. The method does not see this fraction of each node's
            upper samples, e.g. 0.2, and the result is the iterate with the least loss
            on them. ``history`` has that ``held_out_loss`` after each iteration of
            Newton's method, or at least 20 times. F usually still falls at the result,
            whose status is then ``"budget spent"``, without a warning. With a
            ``method``, the start ``(x0, y0)`` is a candidate, too. After ``resume`` on
            other data, the iterates of the old data are not.
            To end the run early as well, pass the callback
            ``dbo.early_stopping("held_out_loss", patience=5)``.
        check_rounds: budget of the check; 0 switches it off. Without a server, its
            bytes are counted along a spanning tree, and each mean is one round however
            many hops it takes. Nodes receive x and y only when these change, but real
            clients keep no state, and receive them in every round.
        callbacks: functions ``(point, history)`` as in :func:`run`, where ``point.x``
            and ``point.y`` are as in the result. They may return scores or raise
            ``dbo.Stop``, after each iteration of Newton's method or every 50 steps.
        progress: show a progress bar.
        checkpoint: directory that is written as often as callbacks are called. The same
            call resumes from it, and another one is refused, as in :func:`run`.
        resume: a result of the same call, to continue after a spent budget, a callback
            or Ctrl-C. ``max_rounds`` and ``steps`` include its rounds and steps. False
            overwrites the run in ``checkpoint``. A result cannot be combined with
            ``checkpoint``.

    Returns:
        The solution with its status, history and traffic. A later call with equal
        functions and shapes compiles nothing.

    Raises:
        ValueError: if an argument is invalid, if the method cannot use it, or under
            ``jit``, ``vmap`` or ``grad``.

    Examples:
        >>> def valid(x, y, batch):
        ...     return batch.mean((y - batch.data) ** 2)
        >>> def train(x, y, batch):
        ...     return valid(x, y, batch) + x * y**2
        >>> data = dbo.shards(upper=[np.array([1.0, 1.0])], lower=[np.array([3.0])])
        >>> problem = dbo.Problem(valid, train)
        >>> result = dbo.minimize(problem, 1.0, 0.0, data, bounds=(0, None))
        >>> result.status, round(float(result.x), 2)  # y*(x) = 3 / (1 + x)
        ('success', 2.0)
    """
    _check.kind(problem, Problem, "problem", "dbo.Problem(upper=f, lower=g)")
    if personal or isinstance(data, Remote):
        _check.minimization(problem, "`minimize` with a personal y or real clients")
    _check_options(rtol, check_rounds, checkpoint, resume)
    _check_data(data, with_keys, method)
    keyed = problem if with_keys else None
    _check.that(method or has_lower(problem), "Newton's method needs `problem.lower`.")
    if with_keys:
        levels = problem[: 1 + has_lower(problem)]
        problem = Problem(*(rewrapped(h, _method.without_keys) for h in levels))
    _check_untraced((x0, y0, data, bounds, rtol, key, jax.device_put(0.0)))
    given, y0 = checked_variable(x0, "x0"), checked_variable(y0, "y0")
    bounds = as_pair(bounds, given)
    low, high = box(bounds, given)
    x0 = jax.device_put(jax.tree.map(np.clip, jax.device_get(given), low, high))
    earlier, held = resume._run if resume else None, None
    if _sites.spans_all(data):
        _compare_sites(
            data,
            {"x0": x0, "y0": y0, "bounds": (low, high), "key": key},
            method="Newton's" if method is None else "another",
            personal=personal,
            rtol=rtol,
            max_rounds=max_rounds,
            hessian=hessian,
            steps=steps,
            batch_size=batch_size,
            with_keys=with_keys,
            hold_out=hold_out,
            check_rounds=check_rounds,
            checkpoint=checkpoint is not None,
            resume=resume and len(resume.history),
        )
    if hold_out is not None:
        _check.that(not isinstance(data, Remote), "Real clients take no `hold_out`.")
        data, held = _holdout.split(_trees.arrays(data, "data"), hold_out)
    if isinstance(data, Remote):
        advice = "Run it with `dbo.federated.protocol`."
        _check.that(method is None, f"Real clients take no `method`. {advice}")
        _check.that(
            not personal,
            "`personal=True` needs nodes that keep their y, and these clients keep no "
            "state. Run `dbo.federated.rabo` with `dbo.federated.protocol`.",
        )
        nodes = data.connect(Node(problem, x0, y0))
    else:
        nodes = stacked_nodes(problem, x0, y0, data)
    stacked = None if isinstance(data, Remote) else nodes
    if personal and method is None:
        nodes = PersonalNodes(nodes.node, own_data(nodes.data))
    stopping = [] if held is None else [EarlyStopping(nodes, held, checkpoint, earlier)]
    settings = settings_of(problem, x0, y0, low, high, rtol, hessian)
    common = {
        "callbacks": stopping + ordered(callbacks),
        "progress": bool(progress),
        "checkpoint": checkpoint,
        "resume": resume is not False,
        "earlier": earlier,
    }
    achieve = None
    if method is None:
        _refuse("Newton's method", steps=steps, batch_size=batch_size, key=key)
        max_rounds = _ROUNDS if max_rounds is None else max_rounds
        _check.count(max_rounds, "max_rounds", "rounds")
        run = run_newton(nodes, settings, max_rounds, **common)
    else:
        _refuse("a `method` other than Newton's", max_rounds=max_rounds)
        _check.count(steps, "steps", "steps")
        key = jax.random.key(0) if key is None else key
        _check.key(key)
        key = key if _trees.is_key(key) else jax.random.wrap_key_data(key)
        method, steps = _method.with_bounds(method, bounds), steps or 0
        node, data = nodes.node, nodes.data
        ready = _method.prepared(method, node, data, steps, batch_size, personal, keyed)
        if personal := ready.personal:
            _check.minimization(problem, "`minimize` with a personal y")
        every = min(_EVERY, steps // EVALUATIONS or 1) if stopping else _EVERY
        run = run_method(ready, steps, key, every, **common)
        if stopping:
            stopping[0].start = stopping[0].scored(0, *ready.point(ready.state)[:2])
        if ready.personal and check_rounds:
            nodes = PersonalNodes(*_method.posed(ready.inner, node, ready.data, key))
            if nodes.node is node:
                achieve = functools.partial(_opaque.achieved, ready, node, key=key)

    run = stopping[0].selected(run) if stopping else run
    budget = check_rounds * has_lower(nodes.node.problem)
    check = _status.Check(nodes, settings, run, rtol, budget)
    (status, message), y, loss = check.verdict(), run.y, check.loss
    has_ended = run.end not in (End.INTERRUPTED, End.DIVERGED)
    if achieve and has_ended and (own := achieve(run)):
        check.traffic += own.traffic
        if not (budget and abs(own.loss - loss) <= rtol * abs(own.first - own.loss)):
            (status, message), y, loss, budget = own.verdict, own.y, own.loss, 0
    if run.best:
        which = f"that of step {run.best.step}" if run.best.step else "the start"
        message += f" x is {which}, which has the least held-out loss."
    if (flat(given) != settings.origin).any():
        message += " `x0` was clipped to the bounds."
    stopped = run.end in (End.STOPPED, End.SELECTED)
    asked_for = (status == _status.BUDGET and (steps or stopped)) or (
        status == _status.UNCHECKED and not budget and run.end != End.INTERRUPTED
    )
    has_failed = status != _status.SUCCESS and not asked_for
    if stacked and run.end != End.INTERRUPTED:
        found = _broken_nodes(stacked, has_failed)
        message = message if found in message else f"{message} {found}"
    if has_failed:
        _warnings.warn(f"`minimize` ended with {status!r}. {message}")
    y = at_this_process(y) if personal else y
    return Solution(
        run.x, y, loss, status, message, run.history, run.traffic, check.traffic, run
    )


def _broken_nodes(nodes: Nodes, has_failed: bool) -> str:
    """Name the nodes whose data may have spoiled the result."""
    if not (has_failed or _broken.has_large_entries(nodes.data)):
        return ""
    examiner = _broken.Examiner(*nodes.node)
    return examiner.not_finite(nodes.data) or examiner.too_large([nodes.data])


def _check_options(rtol: Any, check_rounds: Any, checkpoint: Any, resume: Any) -> None:
    _check.positive(rtol, "rtol", 1)
    if check_rounds != 0:
        _check.count(check_rounds, "check_rounds", "rounds")
    if resume is not None and resume is not False:
        _check.kind(resume, Solution, "resume", "resume=dbo.minimize(...)")
        _check.that(checkpoint is None, "Pass `resume` or `checkpoint`, not both.")


def _check_data(data: Any, with_keys: Any, method: Any) -> None:
    _check.that(
        isinstance(data, Remote) or not any(map(callable, jax.tree.leaves(data))),
        "`data` must hold all samples, got a sampler or another function. Pass "
        "`batch_size` for minibatches, and `with_keys=True` for the keys of dropout.",
    )
    is_flag = isinstance(with_keys, bool)
    _check.that(is_flag, f"`with_keys` must be True or False, got {with_keys!r}.")
    if with_keys:
        _check.that(jax.tree.leaves(data), "`with_keys=True` needs `data`.")
        if method is None:
            _refuse("Newton's method", with_keys=with_keys)


def _compare_sites(data: Tree, arrays: dict[str, Tree], **options: Any) -> None:
    """Require equal arguments, since each process takes the server's decisions."""
    _sites.require_shapes(data, "`data`")
    items = {f"`{name}`": _sites.summary(tree) for name, tree in arrays.items()}
    _sites.require(items | {f"`{k}`": str(v) for k, v in options.items()}, ADVICE)


def _check_untraced(tree: Tree) -> None:
    _check.that(
        not _trees.is_traced(tree),
        "`minimize` decides on the host, so it cannot run under `jit`, `vmap` or "
        "`grad`. Under `jit` or `vmap`, scan the `step` of a method such as "
        "`dbo.algorithms.ef_soba_plus`. To differentiate a solution, use "
        "`dbo.implicit_diff`.",
    )


def stacked_nodes(problem: Problem, x0: Tree, y0: Tree, data: Tree) -> Nodes:
    """Return the nodes of stacked data; without any, one node."""
    if not jax.tree.leaves(data):
        levels = zip(problem, by_level(data), strict=True)
        problem = Problem(*(rewrapped(h, _with_batch(b)) for h, b in levels))
        data = np.zeros((1, 1))
    _check.stacked(data, "data")
    is_field = isinstance(problem.lower, Equilibrium)
    kind, node = (FieldNodes, FieldNode) if is_field else (Nodes, Node)
    nodes = kind(node(problem, x0, y0), _trees.arrays(data, "data"))
    try:
        check_padding(problem, x0, y0, nodes.data)
    except jax.errors.JAXTypeError:  # an objective may close over a tracer
        _check_untraced(nodes.objectives[1])
        raise
    _check_untraced(nodes.objectives[1])
    return nodes


def _with_batch(batch: Tree) -> Callable[[Callable], Callable]:
    return lambda h: lambda x, y, _: h(x, y, batch)


def _refuse(method: str, **options: Any) -> None:
    for name, value in options.items():
        _check.that(value is None, f"`{name}` cannot be used with {method}.")


def checked_variable(tree: Tree, name: str) -> Tree:
    """Return a start as arrays, after checking that the solver can take it."""
    tree = _trees.floating(tree, name)
    _check.that(_trees.size(tree), f"`{name}` must have at least one entry.")
    _check.that(
        _trees.eps(tree) < 1e-6,
        f"Half precision is too coarse for second derivatives; `{name}` needs float32.",
    )
    _check.that(_lower.finite(flat(tree)), f"`{name}` must be finite.")
    return tree


def settings_of(
    problem: Problem,
    x0: Tree,
    y0: Tree,
    low: Tree,
    high: Tree,
    rtol: float,
    hessian: bool | None,
) -> _newton.Settings:
    """Return the settings of Newton's method, which the check also uses."""
    size = _trees.size(y0)
    hessian = size <= SMALL if hessian is None else bool(hessian)
    message = f"`hessian=True` needs at most {_LARGEST} entries in y, got {size}."
    _check.that(size <= _LARGEST or not hessian, message)
    low, high, origin = map(flat, (low, high, x0))
    units = flat(_trees.unravel(_search.sizes(origin, x0), x0))  # in the dtypes of x
    units = units + (units == 0)
    is_field = isinstance(problem.lower, Equilibrium) or None
    lower = _lower.Settings(hessian, _trees.eps((x0, y0)), is_field)
    return _newton.Settings(lower, low, high, origin, units, float(rtol) / _MARGIN)
