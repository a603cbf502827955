"""Each cell of the manual's table of the "+" forms converges, or is refused."""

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
RNG, KEY = np.random.default_rng(0), jax.random.key(0)
CURVATURE = RNG.uniform(1, 3, (N, D))
TARGET = RNG.normal(size=D) + 0.5 * RNG.normal(size=(N, D))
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


def optimized(tx, some):
    """Minimize the nodes' mean of |x - target|^2 / 2."""

    def step(key, state, batch):
        x, kept = state
        mask = dbo.participation(key, N, 4) if some else None
        updates, kept = tx.update(x[None] - batch, kept, x, mask=mask)
        return (x + updates, kept), {}

    start = jnp.zeros(D)
    return dbo.run(step, KEY, (start, tx.init(start)), TARGET, STEPS)[0][0]


@pytest.mark.slow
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
    method, best = FORMS[form](**options), CURVATURE.mean(0) * TARGET.mean(0)
    if form == "cd_adam_plus":
        x, best = optimized(method, answer == "mask"), TARGET.mean(0)
    else:
        start = method.init(jnp.zeros((N, D)), jnp.zeros((N, D)))
        x = dbo.run(method, KEY, start, (CURVATURE, TARGET), STEPS)[0].x[0]
    if form == "fg2u_plus":  # each node has its own y = x / curvature
        best = (TARGET / CURVATURE).mean(0) / (CURVATURE**-2).mean(0)
    if column == "bounds":
        best = np.clip(best, LOW, HIGH)
        assert LOW <= x.min() <= x.max() <= HIGH
    # Sampling the nodes adds noise.
    tolerance = 0.1 if column == "participants" else 0.02
    assert np.linalg.norm(x - best) < tolerance * np.linalg.norm(best)
