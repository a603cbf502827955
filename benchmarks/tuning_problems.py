"""Small generated problems with an exact F, to check the runs of the benchmark.

All problems have the same shapes, and their kind is data, so a method compiles once.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from dbojax._solver._truth import LOSS, NORM
from dbojax.bench.registry import components

KINDS = "exp", "sigmoid", "linear"
NODES, SIZE, STEPS, EVALUATIONS = 4, 8, 200, 20
_WIDTH = 32  # runs in one call


def _upper(x, y, data):
    errors = (data["inputs"] @ y - data["targets"]) ** 2
    return data["scale"] * (jnp.mean(errors) + data["floor"]) / 2


def _lower(x, y, data):
    """x sets a ridge's strengths, the weights of the rows, or the ridge's center."""
    strengths, weights, center = jnp.outer(data["units"], x)
    errors = (data["inputs"] @ y - data["targets"]) ** 2
    ridge = data["ridge"] * jnp.exp(strengths) @ (y - center) ** 2
    return data["scale"] * (jnp.mean(2 * jax.nn.sigmoid(weights) * errors) + ridge) / 2


PROBLEM = dbo.Problem(_upper, _lower)
_RING = dbo.channels.exact(components.mixer("ring", NODES))
METHODS = {
    "sparkle": functools.partial(dbo.algorithms.sparkle, channel=_RING),
    "soba": functools.partial(dbo.algorithms.soba, channel=dbo.channels.server()),
}


class Generated:
    """A regression whose constants come from its number, and its data from a seed."""

    def __init__(self, number):
        rng = np.random.default_rng([0, number])
        self.number, self.kind = number, KINDS[number % len(KINDS)]
        self.upper_scale, self.lower_scale = 10 ** rng.uniform(-2, 2, 2)
        self.unit = 10 ** rng.uniform(-0.5, 0.5)  # of x
        self.ridge = 10 ** rng.uniform(-2, -1 if self.kind == "sigmoid" else 0.5)
        self.noise = 10 ** rng.uniform(-0.5, 0.5)
        self.columns = np.logspace(0, -rng.uniform(0, 1), SIZE)
        self.weights = (
            rng.normal(size=SIZE) * (rng.permutation(SIZE) < 4) / self.columns
        )
        self.shift = rng.uniform(0, 0.5)  # between the nodes' inputs
        self.floor = self.noise**2 * 10 ** rng.uniform(-1, 2)  # that no x removes

    def data(self, seed):
        """Return the nodes' data; two of a node's eight training rows are outliers."""
        rng = np.random.default_rng([1, self.number, seed])
        means = self.shift * rng.normal(size=(NODES, 1, SIZE))

        def level(noise, **constants):
            inputs = self.columns * (means + rng.normal(size=(NODES, len(noise), SIZE)))
            targets = inputs @ self.weights + noise * rng.normal(size=inputs.shape[:2])
            own = {name: np.stack([value] * NODES) for name, value in constants.items()}
            return jax.tree.map(
                np.float32, own | {"inputs": inputs, "targets": targets}
            )

        units = self.unit * np.equal(KINDS, self.kind)
        noise = self.noise * np.where(np.arange(SIZE) < 2, 4, 1)
        return dbo.Batch(
            level(
                np.full(2 * SIZE, self.noise), scale=self.upper_scale, floor=self.floor
            ),
            level(noise, scale=self.lower_scale, units=units, ridge=self.ridge),
        )


def _mean(objective, x, y, data):
    return jax.vmap(objective, (None, None, 0))(x, y, data).mean()


@jax.jit
@functools.partial(jax.vmap, in_axes=(0, None))
def _exact(x, data):
    """Return F and the norm of its gradient; g is quadratic in y."""

    def value(x):
        slope = jax.grad(functools.partial(_mean, _lower, x, data=data.lower))
        zero = jnp.zeros(SIZE)
        y = -jnp.linalg.solve(jax.jacfwd(slope)(zero), slope(zero))
        return _mean(_upper, x, y, data.upper)

    loss, gradient = jax.value_and_grad(value)(x)
    return loss, jnp.linalg.norm(gradient)


def exact(xs, data):
    """Return F and the norm of its gradient at each row, in float64."""
    with jax.enable_x64():
        return np.array(_exact(np.float64(xs), jax.tree.map(np.float64, data)))


@functools.partial(jax.jit, static_argnums=0)
@functools.partial(jax.vmap, in_axes=(None, 0, None))
def _train(name, sizes, data):
    """Return the mean x and the validation loss at each evaluation."""
    method = METHODS[name](PROBLEM, upper_step=sizes[0], lower_step=sizes[1])

    def step(_, state):
        return method.step(jax.random.key(0), state, data)[0]

    def chunk(state, _):
        state = jax.lax.fori_loop(0, STEPS // EVALUATIONS, step, state)
        x, y = method.solution(state)
        losses = jax.vmap(lambda y: _mean(_upper, None, y, data.upper))(y)
        return state, (x.mean(0), losses.mean())

    zeros = jnp.zeros((NODES, SIZE), jnp.float32)
    return jax.lax.scan(chunk, method.init(zeros, zeros), length=EVALUATIONS)[1]


class Runs:
    """The runs of one method on one problem; each is computed once."""

    def __init__(self, problem, method):
        self.problem, self.method = problem, method
        self._curves = {}

    def curves(self, points, seed):
        """Return the curves of pairs of step sizes; the true scores only at the end."""
        missing = [each for each in points if (each, seed) not in self._curves]
        width, read = _WIDTH if len(missing) > 4 else 1, EVALUATIONS // 4
        for first in range(0, len(missing), width):
            own, data = missing[first : first + width], self.problem.data(seed)
            sizes = np.float32(np.resize(own, (width, 2)))
            xs, losses = map(np.asarray, _train(self.method, sizes, data))
            true = np.full((2, width, EVALUATIONS), np.nan)
            ends = exact(xs[:, -read:].reshape(-1, SIZE), data)
            true[..., -read:] = ends.reshape(2, width, read)
            for point, *columns in zip(own, losses, *true, strict=False):
                names = "validation_loss", LOSS, NORM
                self._curves[point, seed] = dict(zip(names, columns, strict=True))
        return [self._curves[point, seed] for point in points]
