"""The score of each natural client."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from dbojax.base import Tree
from dbojax.bench._outcomes import ROWS, SCORES, usual_score
from dbojax.data import Samples, Source
from dbojax.tasks import Task


def scored(task: Task, source: Source) -> Task:
    """Return a task that also scores on each node's test rows, if it has such rows."""
    own, rows = task.score, task.test
    if own is None or not isinstance(rows, Samples) or rows.ids is None:
        return task
    clients: Any = source.clients
    tested = clients if source.test is None else source.test_clients
    masks = np.asarray(rows.mask)[None].repeat(task.n, 0)
    if tested is not None:
        masks &= np.unique(clients)[:, None] == tested[np.asarray(rows.ids)][None]

    def score(x: Tree, y: Tree, batch: Tree, test: Tree) -> dict[str, jax.Array]:
        rows, masks = test
        scores = own(x, y, batch, rows)
        name = task.main_score or usual_score(list(scores))
        # Only the mask is mapped, so the model's outputs are computed once.
        each = jax.vmap(lambda mask: own(x, y, batch, rows._replace(mask=mask))[name])
        return scores | {SCORES: each(masks), ROWS: masks.sum(1, float)}

    return task._replace(score=score, test=(rows, jnp.asarray(masks)))
