"""Each step of an inner solver gets its own minibatch, unless a draw is a task."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._compose.compose import local_update
from dbojax._runner.sweeps import batches_of

A, H = dbo.algorithms, dbo.hypergradients
PROBLEM = dbo.Problem(
    lambda x, y, b: jnp.sum(y**2), lambda x, y, b: jnp.sum((y - x - b) ** 2) / 2
)
SIZES = {"upper_step": optax.set_to_zero(), "lower_step": 0.5, "inner_steps": 3}
WARM = H.descent(PROBLEM, optax.sgd(0.5), 3)
MAML = H.descent(PROBLEM, optax.sgd(0.5), 3, start=lambda key, x, y: x)


def personal(hyper):
    return A.personal(PROBLEM, upper_step=optax.set_to_zero(), hyper=hyper)


def y_after_one_step(method, key):
    """Draw number t is t + 1."""
    start = method.init(*np.zeros((2, 1)))
    return dbo.run(method, key, start, lambda key, t: jnp.ones(1) + t, 1)[0].y[0]


METHODS = {
    "fg2u": A.fg2u(PROBLEM, directions=1, **SIZES),
    "fg2u_plus": A.fg2u_plus(PROBLEM, windows=1, depth=1, **SIZES),
    "personal": personal(H.reverse(PROBLEM, WARM)),
}


@pytest.mark.parametrize("name", METHODS)
def test_three_inner_steps_get_three_draws(name, key):
    assert y_after_one_step(METHODS[name], key) == 1 / 8 + 2 / 4 + 3 / 2


def test_a_solver_with_a_start_adapts_to_one_task(key):
    assert y_after_one_step(personal(H.reverse(PROBLEM, MAML)), key) == 7 / 8


ESTIMATORS = {
    name: lambda inner, name=name: getattr(H, name)(PROBLEM, inner=inner)
    for name in [
        "binomial",
        "cg",
        "forward",
        "forward_gradient",
        "hessian_free",
        "nested",
        "neumann",
        "reverse",
        "subspace",
        "windowed",
        "zeroth_order",
    ]
} | {
    "truncated": lambda inner: H.truncated(PROBLEM, inner, 1),
    "guided": lambda inner: H.forward_gradient(PROBLEM, inner, guide=H.cg(PROBLEM)),
    "two_phase": lambda inner: H.two_phase(
        H.darts(PROBLEM, 0.5), 1, H.reverse(PROBLEM, inner)
    ),
}


@pytest.mark.parametrize("name", ESTIMATORS)
def test_every_estimator_passes_on_the_needs_of_its_solver(name):
    solvers = WARM, WARM._replace(steps=5), MAML, WARM._replace(start=MAML.start)
    needs = [batches_of(personal(ESTIMATORS[name](inner))).fresh for inner in solvers]
    assert needs == [3, 5, None, None]


def test_a_wrapped_estimator_keeps_them():
    hyper = H.reverse(PROBLEM, WARM)
    wrapped = hyper._replace(estimate=lambda *args: hyper.estimate(*args))
    assert batches_of(personal(wrapped)).fresh == 3


def test_so_do_penalty_and_compose_but_no_solver_of_the_user():
    hyper = H.penalty(PROBLEM, 10.0, optax.sgd(0.1), 4)
    own = local_update()
    oracle = dbo.oracles.from_hypergradient(hyper)
    assert batches_of(A.compose(PROBLEM, oracle, A.Phase(own, own, own))).fresh == 4
    assert not batches_of(personal(H.forward(PROBLEM, lambda key, x, y, b: x))).fresh


def test_federated_clients_draw_for_each_step_of_their_solver(key):
    def oracle(problem):
        inner = H.descent(problem, optax.sgd(lambda t: 1 / (t + 1)), 100)  # a mean
        return dbo.oracles.from_hypergradient(H.truncated(problem, inner, 1))

    zeros = np.zeros((2, 1, 1))
    F = dbo.federated
    method = F.federated(
        PROBLEM,
        channel=F.channel(F.fleet(F.layout(*zeros[:, 0], ("u", "u")), [1.0])),
        upper_step=0.1,
        lower_step=1.0,
        oracle=oracle,
        personal=True,
        sample=lambda key, rows: jax.random.choice(key, rows),
    )
    state, _ = jax.jit(method.step)(key, method.init(*zeros), np.array([[-1.0, 1.0]]))
    assert abs(state.y[0, 0]) < 0.5  # five standard errors; one minibatch gives 1
