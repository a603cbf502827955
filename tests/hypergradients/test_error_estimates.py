"""What estimators say of their own error, on random linear systems."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo

hg = dbo.hypergradients
SIZE = 30
PROBLEM = dbo.Problem(
    lambda x, y, batch: batch[1] @ y,
    lambda x, y, batch: 0.5 * y @ (batch[0] @ y) - x @ y,
)
ESTIMATORS = {
    "implicit": hg.implicit(PROBLEM),
    "cg": hg.cg(PROBLEM),
    "neumann": hg.neumann(PROBLEM),
    "dense": hg.dense(PROBLEM),
}


def systems(trials, digits, dtype):
    """Draw matrices with conditions 1e1 to 10^digits, a third of each kind."""
    rng = np.random.default_rng(0)
    found = []
    for trial in range(trials):
        basis, _ = np.linalg.qr(rng.normal(size=(SIZE, SIZE)))
        values = np.logspace(0, -rng.uniform(1, digits), SIZE) * 10 ** rng.uniform(
            -1, 1
        )
        kind = ("positive", "indefinite", "singular")[trial % 3]
        if kind == "indefinite":
            values *= rng.choice([-1, 1], SIZE)
        if kind == "singular":
            values[rng.integers(SIZE)] = 0
        matrix = (basis * values) @ basis.T
        matrix, b = ((matrix + matrix.T) / 2).astype(dtype), rng.normal(size=SIZE)
        b = b.astype(dtype)
        truth = np.full(SIZE, np.nan)
        if kind != "singular":
            truth = np.linalg.solve(matrix.astype(float), b.astype(float))
        found.append((matrix, b, truth))
    return map(np.stack, zip(*found, strict=True))


def worst(trials, digits, dtype):
    """Check all estimators; return the largest true error over the told one."""
    matrices, rights, truths = systems(trials, digits, dtype)

    @jax.jit
    @jax.vmap
    def run(matrix, b):
        y, key = jnp.zeros_like(b), jax.random.key(0)
        estimates = {
            name: hyper.estimate(key, b, y, (), (matrix, b))
            for name, hyper in ESTIMATORS.items()
        }

        @dbo.implicit_diff(jax.grad(PROBLEM.lower, 1))
        def solve(x, y0, batch):
            return jnp.linalg.solve(batch[0], x)

        pulled = jax.grad(lambda x: b @ solve(x, y, (matrix, b)))(b)
        return {name: (g, info) for name, (g, _, _, info) in estimates.items()}, pulled

    def relative(found):
        error = np.linalg.norm(found - truths, axis=1) / np.linalg.norm(truths, axis=1)
        return np.where(np.isnan(truths[:, 0]), np.inf, error)  # nothing is right

    estimates, pulled = run(matrices, rights)
    ratios = {}
    for name, (found, info) in estimates.items():
        assert np.isfinite(found).all()
        true, told = relative(np.asarray(found, float)), np.asarray(info.error)
        assert not info.ok[true > 0.3].any(), name
        regular = np.isfinite(true)
        ratios[name] = (true[regular] / np.maximum(told[regular], 1e-3)).max()
        assert ratios[name] <= 4, name
        ratios[name + " ok"] = float(info.ok[regular].mean())
    lost = np.isnan(pulled).any(axis=1)
    assert (lost | (relative(np.asarray(pulled, float)) <= 0.04)).all()
    assert lost[2::3].all()
    return ratios | {"implicit_diff ok": 1 - lost[np.arange(trials) % 3 < 2].mean()}


@pytest.mark.slow
def test_no_estimator_is_sure_of_a_wrong_answer():
    ratios = worst(60, 4, np.float32)
    assert ratios["implicit ok"] > 0.95
    assert ratios["implicit_diff ok"] > 0.95
