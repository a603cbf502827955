"""Each cell of the manual's table of the "+" forms is accepted, or is refused."""

import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo

A, M, T = dbo.algorithms, dbo.mixing, dbo.topology
N, D, STEPS, LOW, HIGH = 6, 40, 400, -1.0, 1.0
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum((y - b[1]) ** 2),
    lambda x, y, b: jnp.sum(b[0] * y**2 / 2 - x * y),
)
RING, TOP = T.metropolis(T.ring(N)), dbo.compressors.top_k(0.1)
# Two matchings of the ring, neither of which is connected.
MATCHING = np.kron(np.eye(N // 2), np.full((2, 2), 0.5))
OPTIONS = {
    "bounds": {"bounds": (LOW, HIGH)},
    "participants": {"participants": 4},
    "any contraction": {"compressor": TOP},
    "directed graph": {"graph": M.mixer(T.uniform(np.roll(np.eye(N), 1, 1)))},
    "lossy graph": {"graph": M.lossy(M.mixer(RING), 0.2)},
    "time-varying graph": {
        "graph": M.mixer(MATCHING, np.roll(MATCHING, (1, 1), (0, 1)))
    },
}


def decaying(size):
    return optax.cosine_decay_schedule(size, STEPS)


FORMS = {
    "c2dfb_plus": lambda **k: A.c2dfb_plus(PROBLEM, STEPS, **{"graph": T.ring(N)} | k),
    "ef_soba_plus": lambda **k: A.ef_soba_plus(PROBLEM, STEPS, **k),
    "rafbo_plus": lambda **k: dbo.federated.rafbo_plus(
        PROBLEM, capacities=[1.0] * N, upper_step=0.05, lower_step=0.2, **k
    ),
    "fg2u_plus": lambda **k: A.fg2u_plus(
        PROBLEM, upper_step=decaying(0.1), lower_step=0.4, **k
    ),
    "cd_adam_plus": lambda **k: dbo.optim.cd_adam_plus(
        optax.sgd(decaying(0.1)), nodes=N, axis_name=None, **k
    ),
}


def cells():
    page = (Path(__file__).parents[3] / "docs/choosing.md").read_text("utf-8")
    table = re.search(r"^\| variant .*\n(\|.*\n)+", page, re.MULTILINE)[0]
    rows = table.replace("`", "").splitlines()
    head, _, *body = (row.strip("| ").split(" | ") for row in rows)
    for form, *answers in body:
        for column, answer in zip(head[1:], answers, strict=True):
            yield pytest.param(form, column, answer, id=f"{form}, {column}")


def test_the_table_is_complete():
    found = [cell.values[:2] for cell in cells()]
    assert found == [(form, column) for form in FORMS for column in OPTIONS]


@pytest.mark.parametrize(("form", "column", "answer"), list(cells()))
def test_cell(form, column, answer):
    options = OPTIONS[column]
    if answer == "no":
        with pytest.raises((TypeError, ValueError), match=next(iter(options))):
            FORMS[form](**options)
        return
    options = {"mask": {}, "channel=ef14(c)": {"channel": dbo.channels.ef14(TOP)}}.get(
        answer, options
    )
    assert answer == "mask" or answer.split("=")[0] in options
    method, rows = FORMS[form](**options), np.ones((N, D))
    start = jax.eval_shape(method.init, *[rows[0]] if "adam" in form else [rows, rows])
    assert jax.tree.leaves(start)
