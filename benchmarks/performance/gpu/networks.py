"""Steps with ResNets and with the leaves of GPT-2, beside plain optax and JAX."""

import functools
from collections.abc import Callable, Iterator

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from benchmarks.common.timing import Loop, Repeated
from benchmarks.performance.accelerator_cases import data_parallel, gpt2
from benchmarks.performance.gpu.rows import Rival, Row
from dbojax.base import Tree

NODES = 8
BILEVEL = {"EF-SOBA+": "ef_soba_plus", "C²DFB+": "c2dfb_plus"}


def _resnet(widths: tuple, blocks: int, batch: int, small: bool) -> tuple:
    """Return the parameters, each node's images and labels, and the loss."""
    net = dbo.models.ResNet((4,) if small else widths, blocks, classes=10)
    shape = (NODES, 2, 4, 4, 3) if small else (NODES, batch, 32, 32, 3)
    rng = np.random.default_rng(0)
    data = (
        rng.standard_normal(shape, "f4"),
        rng.integers(10, size=shape[:2], dtype="i4"),
    )

    def loss(params: Tree, rows: tuple) -> jax.Array:
        logits = net.apply({"params": params}, rows[0])
        return optax.softmax_cross_entropy_with_integer_labels(logits, rows[1]).mean()

    params = jax.jit(net.init)(jax.random.key(0), data[0][0])["params"]
    return params, jax.device_put(data), loss


def _training(
    make: Callable, gradients: Callable, params: Tree, data: Tree
) -> Repeated:
    """Time a user's own loop, which calls a jitted step from Python."""
    tx = make(optax.adam(1e-4), nodes=NODES)

    @jax.jit(donate_argnums=(0, 1))
    def step(params: Tree, state: Tree, data: Tree) -> tuple[Tree, Tree]:
        updates, state = tx.update(gradients(params, data), state, params)
        return optax.apply_updates(params, updates), state

    carry = jax.jit(lambda params: (params, tx.init(params)))(params)

    def run(many: int) -> None:
        nonlocal carry
        for _ in range(many):
            carry = step(*carry, data)
        jax.block_until_ready(carry)

    return Repeated(run)


def _beside_adam(name: str, goal: float, *given: Tree) -> Row:
    ours = _training(dbo.optim.cd_adam_plus, *given)
    return Row(name, ours, {"Adam": Rival(_training(data_parallel, *given), goal)})


def training(small: bool) -> Iterator[Row]:
    """Yield the row of ResNet-18 on images of CIFAR's size."""
    params, data, loss = _resnet((64, 128, 256, 512), 2, 128, small)
    gradients = jax.vmap(jax.grad(loss), (None, 0))
    yield _beside_adam("CD-Adam+, training ResNet-18", 1.25, gradients, params, data)


def update(small: bool) -> Iterator[Row]:
    """Yield the row of an update of GPT-2, whose gradients are given."""
    shapes = [(32, 16), (16,)] if small else [leaf.shape for leaf in gpt2()]
    keys = jax.random.split(jax.random.key(0), len(shapes))
    rows = [
        1e-3 * jax.random.normal(key, (NODES, *shape))
        for key, shape in zip(keys, shapes, strict=True)
    ]
    given = lambda params, rows: rows, [20 * a[0] for a in rows], rows
    yield _beside_adam("CD-Adam+, the update of GPT-2", 2, *given)


def bilevel(label: str, role: str, small: bool) -> Iterator[Row]:
    """Yield the row of a "+" form with ResNet-8 as x under a head, or as y."""
    params, data, loss = _resnet((16, 32, 64), 1, 64, small)
    squared = functools.partial(optax.tree.norm, squared=True)
    options = {"graph": dbo.topology.ring(NODES)} if label == "C²DFB+" else {}
    if role == "x":
        start = dbo.models.split(params, "head")
        problem = dbo.Problem(
            lambda x, y, rows: loss(x | y, rows),
            lambda x, y, rows: loss(x | y, rows) + 0.01 * squared(y),
        )
        oracle = dbo.oracles.soba(problem)
    else:
        start, options["lower_step"] = (jnp.log(1e-5), params), optax.adam(1e-3)
        problem = dbo.Problem(
            lambda x, y, rows: loss(y, rows),
            lambda x, y, rows: loss(y, rows) + jnp.exp(x) * squared(y),
        )
        oracle = dbo.oracles.penalty(problem, 5.0)
    method = getattr(dbo.algorithms, BILEVEL[label])(problem, 1000, **options)
    batch = dbo.Batch(jax.tree.map(lambda a: a[::-1], data), data)
    x, y = dbo.replicate(start, NODES)

    def step(carry: tuple, i: jax.Array) -> tuple:
        key = jax.random.fold_in(jax.random.key(0), i)
        return method.step(key, *carry)[0], carry[1]

    @jax.default_matmul_precision("default")
    def descend(carry: tuple, i: jax.Array) -> tuple:
        point, batch = carry
        found = jax.vmap(lambda v, b: oracle.directions(None, *v, (), b)[0])(*carry)
        return optax.tree.add_scale(point, -1e-4, found), batch

    ours = Loop(step, (jax.jit(method.init)(x, y), batch))
    floor = Rival(Loop(descend, ((x, y, y), batch)), 2)
    yield Row(f"{label}, ResNet-8 as {role}", ours, {"the gradients": floor})
