"""A trusted server clips each client's message, and adds noise to their mean.

python noisy.py    # 500 made-up clients learn a prior for their linear models

This shows what the noise costs. It protects no deployment:

- The server sees every message. ε covers only the means that it sends through this
  channel, and not metrics, the sizes of the data, tuning, checkpoints or further runs.
  The accountant is exact only if all clients take part. Each further variable that is
  sent adds exchanges, which it must count.
- The noise must not come from the run's key, which all sites know. `optax.add_noise`
  acts after the exchange, and protects no message.
- Never reuse a secret key. A round that is repeated after a resume has the same noise,
  so the difference reveals a row that has changed.
- JAX's generator is not cryptographic, and its noise is not exactly Gaussian.
- Clipping biases the hypergradient.

The learned prior wins here because the clients differ in only one coefficient. We have
not compared it with a private mixed model.
"""

import secrets
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
from scipy import optimize, special

import dbojax as dbo
from dbojax import nodes

N, D, STEPS, CLIP, DELTA = 500, 5, 30, 1.0, 1e-5


def noisy_mean(clip, noise, secret):
    """Average messages of norm at most `clip`; their sum gets `noise * clip` as std.

    The key `secret` must stay at the server, and serve one run. All clients know the
    key of the exchange, so they could subtract noise that follows from it alone.
    """
    plain = dbo.channels.server()

    def clipped(v):
        short = optax.projections.projection_l2_ball(v, clip)
        is_finite = jnp.isfinite(optax.tree.norm(v))
        return optax.tree.where(is_finite, short, optax.tree.zeros_like(v))

    def exchange(key, v, t):
        mean, _, traffic = plain.exchange(key, nodes.vmap(clipped)(v), plain.init(v))
        # Variables that share this channel have equal counts t, but other keys.
        own = jax.random.fold_in(secret, jax.random.bits(key, dtype="uint32"))
        draw = optax.tree.random_like(jax.random.fold_in(own, t), nodes.one(v))
        std, n = noise * clip, nodes.count(v)
        return (
            optax.tree.add_scale(mean, std / n, dbo.replicate(draw, n)),
            t + 1,
            traffic,
        )

    return dbo.Channel(lambda v: jnp.zeros((), int), exchange, "server")


def epsilon(noise, exchanges, delta=DELTA):
    """Return the exact ε of exchanges in which all clients take part.

    Two federations are neighbors if one client's messages are replaced by zeros. The
    exchanges compose to one Gaussian mechanism, whose δ(ε) has a closed form.
    """
    mu, log_cdf = exchanges**0.5 / noise, special.log_ndtr

    def excess(e):
        tails = np.exp([log_cdf(mu / 2 - e / mu), e + log_cdf(-mu / 2 - e / mu)])
        return tails[0] - tails[1] - delta

    return optimize.brentq(excess, 0, mu**2 + 50 * mu) if excess(0) > 0 else 0.0


def server_for(target, exchanges, clip):
    """Return the channel that has ε = `target` after so many exchanges."""
    noise = 0.0
    if target < np.inf:
        noise = optimize.brentq(lambda s: epsilon(s, exchanges) - target, 0.01, 1e6)
    secret = jax.random.wrap_key_data(np.frombuffer(secrets.token_bytes(8), "uint32"))
    return noisy_mean(clip, jnp.asarray(noise), secret)


def upper(x, y, batch):
    """Return the mean squared error of a client's model."""
    return jnp.mean((batch[0] @ y - batch[1]) ** 2) / 2


def lower(x, y, batch):
    """Add the prior, which has a mean and a strength for each coefficient."""
    prior = jnp.exp(x["log_strength"]) @ (y - x["mean"]) ** 2 / 2
    return upper(x, y, batch) + prior / len(batch[1])


def learned_prior(target, inputs, targets):
    """Learn the prior on 8 rows of each client, validated on its 8 other rows."""
    rate = optax.linear_schedule(0.3, 0.0, STEPS)
    problem, channel = dbo.Problem(upper, lower), server_for(target, STEPS, CLIP)
    method = dbo.algorithms.personal(
        problem, channel=channel, upper_step=optax.adam(rate, b1=0.5)
    )
    x, y = {"mean": jnp.zeros(D), "log_strength": jnp.zeros(D)}, jnp.zeros(D)
    with warnings.catch_warnings(action="ignore", category=dbo.BiasWarning):
        state = method.init(*dbo.replicate((x, y), N))  # clipping is a bias
    data = dbo.Batch(*((inputs[:, k::2], targets[:, k::2]) for k in range(2)))
    state, _ = dbo.run(method, jax.random.key(0), state, data, STEPS)
    return state.x["mean"][0], np.exp(state.x["log_strength"][0])


def main():
    """Print and return the squared errors of models that were fitted to all 16 rows."""
    rng = np.random.default_rng(0)
    models = 1 + rng.normal(size=(N, 1)) * np.eye(D)[0]  # they differ in one entry
    inputs = rng.normal(size=(N, 16, D))
    targets = rng.normal(np.einsum("nmd,nd->nm", inputs, models))

    def fitted(mean, strength):
        matrix = inputs.swapaxes(1, 2) @ inputs + strength * np.eye(D)
        right = np.einsum("nmd,nm->nd", inputs, targets) + np.asarray(strength * mean)
        return np.linalg.solve(matrix, right[..., None])[..., 0]

    def error(mean, *strengths):
        return min(np.mean((fitted(mean, s) - models) ** 2) for s in strengths)

    # The alternatives have one strength, which is chosen with the true models.
    grid, own = np.geomspace(0.1, 100, 13), jnp.asarray(fitted(0.0, 1.0))
    results = {"each client alone": error(0.0, *grid)}
    for target in 1, 8, np.inf:
        once = server_for(target, 1, clip=4.0)
        mean = once.send(jax.random.key(0), own, once.init(own))[0][0]
        results[f"ε = {target}, mean of the models"] = error(mean, *grid)
        prior = learned_prior(target, inputs, targets)
        results[f"ε = {target}, learned prior"] = error(*prior)
    for name, value in results.items():
        print(f"{name:28} {value:.3f}")
    return results


if __name__ == "__main__":
    main()
