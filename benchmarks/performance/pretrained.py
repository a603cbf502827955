"""Compile, without running them, steps at the sizes of pretrained transformers.

    python -m benchmarks.performance.pretrained [--save]

The memory is the compiler's sum of arguments, temporaries and results on a CPU.
"""

import argparse
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

import dbojax as dbo
from benchmarks.common.report import TIMINGS, header, insert, table

WIDTH, RANK = 768, 8
TOKENS = jax.ShapeDtypeStruct((8, 128), jnp.int32)


def floats(*shape: int) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape, jnp.float32)


def transformer(words: int, depth: int) -> tuple:
    sides = (1, 3), (1, 1), (1, 4), (4, 1)
    return floats(words, WIDTH), [floats(depth, a * WIDTH, b * WIDTH) for a, b in sides]


def block(h: jax.Array, weights: list) -> tuple[jax.Array, None]:
    inward, outward, up, down, *adapter = weights
    mixed = h @ inward + (h @ adapter[0] @ adapter[1] if adapter else 0)
    heads = jnp.split(mixed.reshape(*TOKENS.shape, -1, 64), 3, 2)
    attended = jax.nn.dot_product_attention(*heads).reshape(h.shape)
    h = jax.nn.standardize(h + attended @ outward)
    return jax.nn.standardize(h + jax.nn.gelu(h @ up) @ down), None


def megabytes(f: Callable, *arguments: Any) -> int:
    used = jax.jit(f).lower(jax.random.key(0), *arguments).compile().memory_analysis()
    kinds = "argument", "temp", "output"
    return round(sum(getattr(used, f"{kind}_size_in_bytes") for kind in kinds) / 1e6)


def weighted(loss: Callable) -> dbo.Problem:
    return dbo.Problem(loss, lambda x, y, batch: jnp.exp(x[0]) * loss(x, y, batch))


def client(wrap: Callable = lambda f: f, **options: Any) -> int:
    """Return the memory of a real client of RAFBO+, with adapters of BERT-base."""

    def loss(x, y, batch):
        (words, frozen), tokens = batch

        def layer(h, i):
            return block(h, [a[i] for a in (*frozen, *y[:2])])

        h, _ = jax.lax.scan(wrap(layer), words[tokens.ravel()], jnp.arange(12))
        logits = h.reshape(*tokens.shape, -1).mean(1) @ y[2]
        return -jax.nn.log_softmax(logits)[:, 0].mean()

    shapes = (12, WIDTH, RANK), (12, RANK, 3 * WIDTH), (WIDTH, 20)
    method = dbo.federated.rafbo_plus(
        weighted(loss),
        capacities=[1, 1],
        labels=(None, ["_ _ rank", "_ rank _", None]),
        upper_step=0.1,
        lower_step=0.1,
        **options,
    )
    sides = dbo.federated.protocol(method, jnp.zeros(20), [*map(jnp.zeros, shapes)])
    given = (
        sides.init_client(),
        sides.shapes(0, True)[0],
        (transformer(30522, 12), TOKENS),
    )
    return megabytes(lambda key, *given: sides.answer(key, 0, 0, *given), *given)


def unrolled(chunk: int | None) -> int:
    """Return the memory of one node with all of distilgpt2 as y; None is `binomial`."""

    def loss(x, y, tokens):
        h, _ = jax.lax.scan(block, y[0][tokens.ravel()], y[1])
        following = jnp.roll(tokens, -1, 1).ravel()
        return optax.softmax_cross_entropy_with_integer_labels(
            h @ y[0].T, following
        ).mean()

    problem = weighted(loss)
    inner = dbo.hypergradients.descent(problem, optax.adamw(1e-4), 200)
    if chunk:
        method = dbo.algorithms.fg2u(problem, upper_step=0.1, inner=inner, chunk=chunk)
    else:
        hyper, channel = (
            dbo.hypergradients.binomial(problem, inner),
            dbo.channels.server(),
        )
        method = dbo.algorithms.personal(
            problem, channel=channel, upper_step=0.1, hyper=hyper
        )
    one = floats(20), transformer(50257, 6), TOKENS
    x, y, batch = jax.eval_shape(lambda tree: dbo.replicate(tree, 1), one)
    return megabytes(method.step, jax.eval_shape(method.init, x, y), batch)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--save", action="store_true", help="write the page")
    flags = parser.parse_args()
    lean = functools.partial(dbo.oracles.finite_difference, reuse=True, at_once=False)
    found = {
        "RAFBO+, adapters of BERT-base": client(),
        "the same with the recipe for small clients": client(
            jax.checkpoint, oracle=lean
        ),
        "(FG)²U, 200 steps of AdamW on distilgpt2": unrolled(8),
        "the same with `chunk=1`": unrolled(1),
        "exact gradients by `binomial`": unrolled(None),
    }
    rows = [{"step": name, "MB": size} for name, size in found.items()]
    print(*(lines := [*table(rows), "", f"{header()}."]), sep="\n")
    if flags.save:
        insert(TIMINGS, "Timings", lines, "pretrained")


if __name__ == "__main__":
    main()
