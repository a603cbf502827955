"""Differentiable training runs, with checkpointed segments that are replayed."""

import itertools
import math
import os
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from dbojax._applications.metagradients import replay
from dbojax._applications.metagradients.cost import Cost, measure
from dbojax._applications.metagradients.validation import Data
from dbojax._checkpoint import paths
from dbojax._helpers import _check, _trees
from dbojax._runner import batches as batching
from dbojax.base import Tree

# Bytes of the parameters of a segment, about a third of the states that the device
# holds. Above, it holds a single state.
_LARGE = 2**28


class Training:
    """A differentiable training run ``(x, params) -> params``."""

    def __init__(self, prepare: Callable[[Tree, Tree], replay.Run], data: Data):
        self._prepare = prepare  # checks arguments
        self.data = data

    def __call__(self, x: Tree, params: Tree) -> Tree:
        """Train from ``params``; return the trained parameters."""
        run, x, params = self.ready(x, params)

        def forward(x, params):
            trained = replay.forward(run, x, params, keep=True)
            return trained.end, trained

        def backward(trained, cotangent):
            one = jax.tree.map(lambda a: a[None], cotangent)
            pulled = replay.backward(trained, one)
            return jax.tree.map(lambda a: a[0], pulled)

        train = jax.custom_vjp(lambda x, params: replay.forward(run, x, params).end)
        train.defvjp(forward, backward)
        return train(x, params)

    def cost(self, x: Tree, params: Tree, tests: int = 1) -> Cost:
        """Estimate the time and memory of a run from a few of its steps.

        Args:
            x: hyperparameters or sample weights.
            params: initial parameters.
            tests: number of tests that :func:`influence` scores at a time.

        Returns:
            A :class:`Cost`; ``print`` it.
        """
        run, x, params = self.ready(x, params)
        return measure(run, x, params, tests)

    def ready(self, x: Tree, params: Tree) -> tuple[replay.Run, Tree, Tree]:
        """Check all arguments; return the run, and x and the parameters as arrays."""
        self.data.check(x, params)
        x, params = (jax.tree.map(jnp.asarray, tree) for tree in (x, params))
        return self._prepare(x, params), x, params


def training(
    loss: Callable[[Tree, Tree, Tree], jax.Array],
    optimizer: optax.GradientTransformation | Callable,
    batches: Any,
    steps: int | None = None,
    segment: int | None = None,
    folder: str | os.PathLike | None = None,
    progress: bool = False,
) -> Training:
    r"""Return a training run as a differentiable function of x and the initial params.

    .. math:: (x, \theta_0) \mapsto \theta_T, \qquad
        \theta_{t+1} = \Omega(\theta_t, \nabla_\theta g(x, \theta_t, B_t); x)

    ``jax.grad`` of any function of the trained parameters is exact. It takes about as
    long as three training runs, and each further function in the same call adds two.
    One checkpoint per segment is stored in host memory or on disk. The device holds the
    states of one segment, or a single state if they are large.

    Batches are reloaded in the backward pass, so ``train`` works only outside
    ``jax.jit``. Train in float32 with a smooth activation such as GELU: the exact
    gradient of a ReLU network predicts finite changes poorly, see
    :func:`retrain_check`. Batch norm's running averages are not supported; use layer
    norm. For dropout, put a key into the batch, e.g. ``jax.random.fold_in(key, step)``.

    Args:
        loss: ``(x, params, batch) -> scalar``, e.g. :func:`weighted`. A
            ``jax.custom_jvp`` in it must give the true derivative. For any other
            derivative, e.g. straight-through rounding, use ``jax.custom_vjp``.
        optimizer: an optax optimizer, or a function ``x -> optimizer``. With Adam set
            ``eps_root=1e-8``. Lion and other sign methods have no derivative.
        batches: from :func:`epochs`, or a function of the step ``0, 1, ...`` that
            always returns the same batch for the same step.
        steps: T; by default all steps of :func:`epochs`.
        segment: steps between two checkpoints; by default about the square root of T.
            A divisor of T lets all segments share one executable.
        folder: checkpoint directory; by default checkpoints are in host memory. An
            interrupted run resumes from it when called with the same arguments.
            Obsolete checkpoints are deleted. Use one directory per process.
        progress: show a progress bar.

    Returns:
        ``train(x, params) -> params``. Samples that are never drawn have derivative 0.

    Examples:
        >>> loss = lambda x, y, batch: x * (y - 1) ** 2 / 2
        >>> train = dbo.training(loss, optax.sgd(0.5), lambda step: None, steps=2)
        >>> y, grad = jax.value_and_grad(train)(1.0, 0.0)
        >>> float(y), float(grad)  # 1 - (1 - x / 2)^2 and 1 - x / 2
        (0.75, 0.5)

    References:
        Engstrom et al. (2025), arXiv:2503.13751, REPLAY.
    """
    length: int = getattr(batches, "steps", 0) if steps is None else steps
    batches = getattr(batches, "batch_at", batches)
    message = (
        "`training` needs the same batches again in the backward pass. Write "
        "`batches(step)`, or `dbo.epochs(...)`."
    )
    _check.that(callable(batches), message)
    _check.order(loss, "loss", "x", "params", "batch")
    _check.count(length, "steps", "training steps")
    if segment is None:
        segment = _root(length, with_divisors=folder is None)
    _check.count(segment, "segment", "training steps")
    spans = list(itertools.pairwise([*range(0, length, segment), length]))
    make = optimizer if callable(optimizer) else lambda x: optimizer

    def prepare(x, params):
        batching.check_last(batches, length - 1)
        size = sum(leaf.nbytes for leaf in jax.tree.leaves(params))
        directory = None if folder is None else paths.resolve(folder)
        options = spans, directory, progress, size * segment > _LARGE
        definition = loss, make, length
        run = replay.Run(batches, *options, definition, *replay.functions(*definition))
        _check_arguments(loss, run, x, params, batches(0))
        return run

    return Training(prepare, Data(loss, batches))


def _root(steps: int, with_divisors: bool) -> int:
    """Return about the square root of a number of steps.

    A divisor near it gives segments of equal length, which share their executables.
    Stored states lie at multiples of the root itself, so a run with a directory ignores
    divisors.
    """
    root = math.isqrt(steps - 1) + 1
    near = range((root + 1) // 2, 2 * root + 1)
    divisors = [n for n in near if with_divisors and steps % n == 0]
    return min(divisors, key=lambda n: abs(math.log(n / root)), default=root)


def _check_arguments(
    loss: Callable, run: replay.Run, x: Tree, params: Tree, batch: Tree
) -> None:
    kinds, dtypes = ({str(a.dtype) for a in jax.tree.leaves(t)} for t in (x, params))
    good = all(kind.startswith(("float", "bfloat")) for kind in kinds)
    _check.that(good, f"`x` must be floating point; got {kinds}. Write `jnp.ones(n)`.")
    message = (
        f"`params` must hold float32 or float64; got {dtypes}. Half precision is too "
        "coarse for second derivatives: train in float32. Keep other arrays outside, "
        "e.g. with `nnx.split(model, nnx.Param, ...)`."
    )
    _check.that(dtypes <= {"float32", "float64"}, message)
    value = jax.eval_shape(loss, x, params, batch)
    message = (
        "`loss(x, params, batch)` must return a scalar; for one loss per sample write "
        f"`dbo.weighted(losses)`. Got {value}."
    )
    _check.that(getattr(value, "shape", None) == (), message)

    length = 1 if run.single else run.spans[0][1]

    def rows():
        row = np.int32(0), batch
        return jax.tree.map(lambda leaf: jax.lax.broadcast(leaf, [length]), row)

    # This traces the first segment, and `train` uses the same program.
    read = run.advance.read(
        x, jax.eval_shape(run.start, x, params), jax.eval_shape(rows)
    )
    message = (
        "`loss`, `optimizer` or `batches` uses a value that a `jax.grad` or `jax.jit` "
        "around `train` traces. Pass it in `x`."
    )
    _check.that(not _trees.is_traced((read, batch)), message)
