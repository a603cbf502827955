"""Every estimator and method, with the rounding of a GPU and of a TPU, in float32."""

import functools
from contextlib import nullcontext
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from benchmarks.performance.accelerator_rounding import MANTISSAS, rounding_of
from tests.helpers import methods, toys

# Some of the methods compress with top-k, and without error feedback.
pytestmark = [
    pytest.mark.filterwarnings("ignore::dbojax.BiasWarning"),
]
H, ORACLES = dbo.hypergradients, dbo.oracles
RNG = np.random.default_rng(0)
IMAGES = RNG.normal(size=(2, 12, 1, 4, 4)).astype("f")  # levels, examples, NCHW
TARGETS = RNG.normal(size=(2, 12, 2)).astype("f")
KERNEL = RNG.normal(size=(3, 1, 3, 3)).astype("f") / 3


def loss(level, kernel, head):
    features = jnp.tanh(jax.lax.conv(IMAGES[level], kernel, (1, 1), "VALID"))
    return jnp.mean((features.reshape(12, -1) @ head - TARGETS[level]) ** 2)


PROBLEM = dbo.Problem(
    lambda x, y, batch: loss(0, x, y),
    lambda x, y, batch: loss(1, x, y) + 0.05 * jnp.sum(y**2),
)
INNER, SGD = H.descent(PROBLEM, optax.sgd(0.5), 10), optax.sgd(0.5)
ESTIMATORS = {
    "reverse": H.reverse(PROBLEM, INNER),
    "checkpointed": H.checkpointed(PROBLEM, INNER),
    "nested": H.nested(PROBLEM, INNER),
    "binomial": H.binomial(PROBLEM, INNER, 3),
    "subspace": H.subspace(PROBLEM, INNER),
    "truncated": H.truncated(PROBLEM, INNER, 2),
    "windowed": H.windowed(PROBLEM, INNER),
    "forward": H.forward(PROBLEM, INNER),
    "forward_gradient": H.forward_gradient(PROBLEM, INNER, 8),
    "cg": H.cg(PROBLEM),
    "dense": H.dense(PROBLEM),
    "neumann": H.neumann(PROBLEM, 100, 0.5),
    "hessian_free": H.hessian_free(PROBLEM),
}
# These subtract nearby values.
DIFFERENCES = {
    "zeroth_order": H.zeroth_order(PROBLEM, INNER, 8, step=1e-3),
    "darts": H.darts(PROBLEM, 0.5, 3e-3),
    "penalty": H.penalty(PROBLEM, 1000.0, SGD, 200),
}
ORACLES_BY_DIFFERENCES = {
    "moreau": ORACLES.moreau(PROBLEM, 1000.0, 10.0),
    "finite_difference": ORACLES.finite_difference(PROBLEM, 3e-3),
}


def solution(x):
    return H.descent(PROBLEM, SGD, 200)(jax.random.key(0), x, jnp.zeros((12, 2)), None)


def estimate(hyper, x, y):
    return hyper.estimate(jax.random.key(0), x, y, hyper.init(x, y), None)[0]


def direction(oracle, x, y):
    z = y + 1e-3 * jnp.cos(100 * y)
    return oracle.directions(None, x, y, z, oracle.init(x, y)[1], None)[0][0]


def differences(x, y):
    found = {name: estimate(hyper, x, y) for name, hyper in DIFFERENCES.items()}
    return found | {k: direction(v, x, y) for k, v in ORACLES_BY_DIFFERENCES.items()}


def hypergradients(x, y):
    solve = H.implicit_diff(jax.grad(PROBLEM.lower, 1))(lambda x, y, batch: y)
    found = {name: estimate(hyper, x, y) for name, hyper in ESTIMATORS.items()}
    through = jax.grad(lambda x: PROBLEM.upper(x, solve(x, y, None), None))(x)
    return found | differences(x, y) | {"implicit_diff": through}


def traced(f, *args):
    """Return a function that compiles `f` with the present rounding, and runs it."""
    with jax.enable_x64(False):
        program = jax.jit(lambda *args: f(*args)).trace(*args)
    return jax.enable_x64(False)(
        lambda: jax.device_get(program.lower().compile()(*args))
    )


@functools.cache
def on_cpu():
    point = KERNEL, traced(solution, KERNEL)()
    compute = traced(hypergradients, *point)
    return point, compute, compute()


def errors(found, wanted):
    norm = np.linalg.norm
    return {k: norm(v - wanted[k]) / norm(wanted[k]) for k, v in found.items()}


@pytest.mark.slow
@pytest.mark.parametrize("device", MANTISSAS)
def test_estimators_are_as_accurate_as_a_gradient(device):
    _, compute, wanted = on_cpu()
    with rounding_of(device):
        found = errors(compute(), wanted)
    assert found["reverse"] > 2 ** -(MANTISSAS[device] + 4)  # keeps the fast default
    assert not {k: v for k, v in found.items() if not v < 4 * 2 ** -MANTISSAS[device]}


@pytest.mark.slow
def test_differences_fail_without_their_precision():
    point, _, wanted = on_cpu()
    without = mock.patch("jax.default_matmul_precision", return_value=nullcontext())
    with rounding_of("tpu"), without:
        found = errors(traced(differences, *point)(), wanted)
    assert not {k: v for k, v in found.items() if not v > 0.1}


TO_KERNEL = RNG.normal(size=(*KERNEL.shape, toys.DX)).astype("f") / 5
TO_HEAD = RNG.normal(size=(12, 2, toys.DY)).astype("f") / 5


def objective(level, x, y, batch):
    """The network above, with the shapes and the batches of the toy problem."""
    weight = 1 + jnp.tanh(jax.tree.leaves(batch)[0].ravel()[0]) / 2
    fit = loss(level, KERNEL + TO_KERNEL @ x, TO_HEAD @ y)
    return weight * fit + level * jnp.sum(y**2) / 2


def moves(batches):
    """Return how far each method moves x from zero."""
    problem = dbo.Problem(*(functools.partial(objective, level) for level in (0, 1)))
    start = dbo.replicate((jnp.zeros(toys.DX), jnp.ones(toys.DY)), toys.N)
    keys = jax.random.split(jax.random.key(0), methods.STEPS)

    def move(method, batch):
        def step(state, key):
            return method.step(key, state, batch)[0], None

        return jax.lax.scan(step, method.init(*start), keys)[0].x

    built = methods.over_graphs(problem) | methods.with_server(problem)
    return {name: move(method, batches[name]) for name, method in built.items()}


@pytest.mark.slow
def test_methods_move_as_on_a_cpu():
    batches = jax.device_get({name: methods.batch(name) for name in methods.methods()})
    compute = traced(moves, batches)
    wanted = compute()
    for device, bits in MANTISSAS.items():
        with rounding_of(device):
            found = errors(compute(), wanted)
        assert not {k: v for k, v in found.items() if not 0 < v < 4 * 2**-bits}
