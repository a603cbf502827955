"""`dbo.optim.local_updates` as a method whose step is one exchange."""

from collections.abc import Callable
from typing import Any

import jax
import optax

import dbojax as dbo


def exchanging(
    tx: optax.GradientTransformationExtraArgs,
    start: Callable[[Any, Any], tuple],
    directions: Callable[[tuple, Any], tuple],
    solution: Callable[[tuple], tuple],
) -> dbo.Algorithm:
    """Return a method that takes one step of ``tx`` for each batch of `fresh_rounds`.

    The three functions are those of one site: ``start`` makes its variables from x and
    y, and ``solution`` reads x and y from them.
    """

    def init(x: Any, y: Any) -> tuple:
        variables = dbo.nodes.vmap(start)(x, y)
        return variables, tx.init(variables)

    def local_step(carry: tuple, batch: Any) -> tuple:
        variables, state = carry
        found = dbo.nodes.vmap(directions)(variables, batch)
        moves, state = tx.update(found, state, variables)
        return (optax.apply_updates(variables, moves), state), None

    def step(key: jax.Array, state: tuple, batch: dbo.InnerBatches) -> Any:
        state, _ = jax.lax.scan(local_step, state, batch.inner)
        return state, {"traffic": state[1].traffic}

    def common(state: tuple) -> tuple:
        return solution(jax.tree.map(lambda a: a[None], state[1].anchor))

    return dbo.Algorithm(init, step).with_solution(common)
