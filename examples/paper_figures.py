"""Tune a composed method beside C²DFB, SPARKLE and D-SOBA, and draw four figures.

The term `0.025 * x @ x` gives F a finite minimizer, at which the true hypergradient can
reach zero. The figure of the speedup uses a large penalty, since the bias of a small
one would hide the noise that more nodes remove.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo


def mse(y, batch):
    return jnp.mean((batch[0] @ y - batch[1]) ** 2) / 2


problem = dbo.Problem(
    upper=lambda x, y, batch: mse(y, batch) + 0.025 * x @ x,
    lower=lambda x, y, batch: mse(y, batch) + jax.nn.softplus(x) @ y**2 / 2,
)


def ridge(seed, nodes=9, heterogeneity=0.5):
    normal = np.random.default_rng(seed).standard_normal
    models = (np.arange(10) < 4) + heterogeneity * normal((nodes, 10))
    scales = np.exp(0.3 * heterogeneity * normal((nodes, 1, 10)))
    inputs = scales * normal((2, nodes, 40, 10))
    targets = np.einsum("lnmd,nd->lnm", inputs, models) + normal((2, nodes, 40))
    data = dbo.Batch(*zip(inputs, targets, strict=True))
    return dbo.tasks.from_problem(problem, jnp.zeros(10), jnp.zeros(10), data)


def moreau(setting, penalty=10.0):
    track, sizes = dbo.strategies.gradient_tracking_atc, setting.step_sizes.values()
    x, y = (track(setting.channel, optax.sgd(size)) for size in sizes)
    oracle = dbo.oracles.moreau(setting.problem, penalty, smoothing=10.0)
    phase = dbo.algorithms.Phase(x, y, y)
    return dbo.algorithms.compose(setting.problem, oracle, phase)


def compare(name, methods=(moreau, "c2dfb", "sparkle", "d_soba"), **options):
    options |= {"nodes": 9, "steps": 300, "controls": "none", "tune_by": NORM}
    experiment = dbo.bench.Experiment(task=ridge, methods=methods, **options)
    return dbo.bench.run(experiment, out=f"results/{name}")


NORM = "true_hypergradient_norm"
print(ring := compare("ring"))
dbo.bench.plot(ring, NORM, ["steps", "bytes", "oracle_calls"], out="costs.png")
dbo.bench.plot(ring, "consensus_x", out="consensus.png")
noisy = {"batch_size": 2, "keywords": {"penalty": 1000.0}}
speedup = compare("speedup", [moreau], sweep={"nodes": [1, 4, 16]}, **noisy)
dbo.bench.plot(speedup, NORM, out="speedup.png")
unlike = compare("heterogeneity", sweep={"heterogeneity": [0.0, 0.5, 1.0]})
dbo.bench.plot(unlike, NORM, "heterogeneity", out="heterogeneity.png")
