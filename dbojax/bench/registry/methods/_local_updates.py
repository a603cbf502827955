"""Adam with local steps, which trains y alone."""

from typing import Any

import jax
import optax

from dbojax import channels, nodes, optim
from dbojax._compose.phases import check_batch
from dbojax._compose.single_level import SingleLevelState
from dbojax._helpers import _check, _trees
from dbojax._helpers._traits import declare
from dbojax.base import Algorithm, Calls, InnerBatches, Tree, by_level
from dbojax.bench._method import SCHEDULES, Method, Setting, contraction


def _local_adam(
    s: Setting, local_steps: int = 10, control_variates: bool = True
) -> Algorithm:
    """Return a method whose step is one exchange; the rate decays unless scheduled."""
    _check.count(local_steps, "local_steps", "steps")
    rate = SCHEDULES[s.schedule or "linear"](s.lower_step, s.steps * local_steps)
    own = s.compressor and contraction(s.compressor)
    tx = optim.local_updates(
        optax.adam(rate),
        optax.sgd(1.0),
        channels.ef14(own, own) if own else channels.server(),
        local_steps,
        nodes=s.nodes,
        mesh=s.mesh,
        axis_name=None if s.mesh is None else "nodes",
        control_variates=control_variates,
    )
    gradients = nodes.vmap(jax.grad(s.problem.lower, 1))

    def init(x: Tree, y: Tree) -> SingleLevelState:
        return _trees.copied(SingleLevelState(x, y, tx.init(y)))

    def step(key: jax.Array, state: Any, batch: Tree) -> tuple[Any, Any]:
        check_batch(s.problem, state, batch, local_steps)
        inner = None
        if isinstance(batch, InnerBatches):
            inner = jax.tree.map(lambda a: a[:local_steps], batch.inner)

        def local(state: SingleLevelState, samples: Tree) -> tuple[Any, None]:
            x, y, memory = state
            found = gradients(x, y, by_level(batch if inner is None else samples)[1])
            updates, memory = tx.update(found, memory, y)
            return SingleLevelState(x, optax.apply_updates(y, updates), memory), None

        state, _ = jax.lax.scan(local, state, inner, local_steps)
        calls = Calls(gradients=local_steps)
        return state, {"traffic": state.optimizer.traffic, "calls": calls}

    declare(init, step, local_steps=local_steps)
    return Algorithm(init, step)


METHODS: dict[str, Method] = {
    "adam_local": Method(
        "Adam, local steps",
        _local_adam,
        "server",
        "blockwise",
        bilevel=False,
        adam=True,
        tuned=("lower_step",),
    ),
}
