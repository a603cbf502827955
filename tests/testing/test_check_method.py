"""`check_method` passes right methods, and says how wrong ones fail."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import algorithms as A
from dbojax import channels as C
from dbojax import strategies as S
from dbojax.testing import _problem, check_method
from tests.helpers.pairings import RING, composed

pytestmark = [
    pytest.mark.filterwarnings("ignore::dbojax.BiasWarning"),
    pytest.mark.usefixtures("float32"),
]
TOP, GOSSIP, SERVER = dbo.compressors.top_k(0.3), C.exact(RING), C.server()
CHOCO, ADAM = C.choco(RING, TOP, 0.3), optax.adam(0.01)
DECAYING, ALONE = optax.cosine_decay_schedule(0.02, 4000), C.local()
SIZES = {"upper_step": 0.02, "lower_step": 0.05}
OWN = S.diffusion_cta(ALONE, optax.sgd(0.05))


def method(rule=S.allreduce, channel=SERVER, steps=(0.02, 0.05), oracle=None, **more):
    def build(problem):
        x, y = (rule(channel, s if s is ADAM else optax.sgd(s)) for s in steps)
        parts = {"x": x, "y": y, "oracle": oracle and oracle(problem)}
        return composed(problem=problem, **parts | more)

    return build


def one_level(channel):
    tx = optax.chain(dbo.communicate(channel, nodes=6, axis_name=None), optax.sgd(0.05))
    return lambda problem: A.single_level(problem, tx)


def hessian_at_the_start(problem):
    inner = dbo.oracles.soba(problem)

    def directions(key, x, y, z, state, batch):
        (d_x, d_y, _), state = inner.directions(key, x, y, z, state, batch)
        product = jax.hessian(problem.lower, 1)(x, 0 * y, batch.lower) @ z
        return (
            d_x,
            d_y,
            product - jax.grad(problem.upper, 1)(x, y, batch.upper),
        ), state

    return inner._replace(directions=directions)


def swapped_levels(problem):
    inner = dbo.oracles.soba(problem)
    return inner._replace(
        directions=lambda *a: inner.directions(*a[:-1], dbo.Batch(*a[-1][::-1]))
    )


def leaky_tracking(channel, optimizer):
    inner = S.gradient_tracking(channel, optimizer)

    def update(key, v, direction, state):
        state = state._replace(tracker=0.99 * state.tracker)
        return inner.update(key, v, direction, state)

    return inner._replace(update=update)


def clipping(key, v, state):
    return SERVER.exchange(key, v.clip(-2, 2), state)


RIGHT = {
    "allreduce": method(),
    "adam over ef21": method(channel=C.ef21(TOP), steps=(ADAM, ADAM)),
    "tracking over choco": method(S.gradient_tracking, CHOCO, (0.01, 0.025)),
    "adam in tracking": method(S.gradient_tracking, GOSSIP, (ADAM, 0.05)),
    "exact diffusion over choco": method(S.exact_diffusion, CHOCO, (0.01, 0.025)),
    "decaying diffusion": method(S.diffusion_atc, GOSSIP, (DECAYING, DECAYING)),
    "penalty": method(S.extra, GOSSIP, oracle=lambda p: dbo.oracles.penalty(p, 200.0)),
    "local steps": method(local_steps=3),
    "participants": method(participants=3),
    "c_soba": lambda p: A.c_soba(p, compressor=dbo.compressors.random_k(0.5), **SIZES),
    "composed personal": (method(y=OWN), {"kind": "personal"}),
    "personal": (
        lambda p: A.personal(p, channel=GOSSIP, upper_step=0.02),
        {"kind": "personal"},
    ),
    "one level": (one_level(C.ef14(TOP)), {"kind": "single_level"}),
    "fg2u": (
        lambda p: A.fg2u(p, upper_step=0.02, lower_step=0.5, inner_steps=30),
        {"kind": "personal", "steps": 1000},
    ),
    "c2dfb": lambda p: A.c2dfb(p, graph=RING, penalty=200.0, **SIZES),
    "rabo": (
        lambda p: dbo.federated.rabo(p, capacities=[1.0] * 6, **SIZES),
        {"kind": "personal"},
    ),
}
WRONG = {
    "adam in nids": (method(S.nids, GOSSIP, (ADAM, 0.05)), "^x rests"),
    "no error feedback": (method(channel=C.server(TOP)), "^y rests"),
    "tracking over ef21": (method(S.gradient_tracking, C.ef21(TOP)), "^y rests"),
    "local z": (method(z=OWN), "^x rests .* y is right"),
    "noisy and biased": (method(channel=C.server(TOP), participants=5), "^y rests"),
    "constant diffusion": (method(S.diffusion_cta, GOSSIP), "^y rests .* disagree"),
    "personal y": (method(y=OWN), 'rests .* `kind="personal"`'),
    "large step": (
        method(z=S.allreduce(SERVER, optax.sgd(3.0))),
        "diverged, first in z",
    ),
    "large gamma": (
        method(S.gradient_tracking, C.choco(RING, dbo.compressors.top_k(1), 1.0)),
        "diverged",
    ),
    "tiny step": (method(steps=(1e-6, 0.05)), "^x still moves .* raise its step"),
    "own oracle": (method(oracle=hessian_at_the_start), "^x rests"),
    "swapped levels": (method(oracle=swapped_levels), "^y rests"),
    "own strategy": (method(leaky_tracking, GOSSIP), "^y rests"),
    "own channel": (method(channel=SERVER._replace(exchange=clipping)), "rests"),
    "one level": (one_level(C.server(TOP)), "^y rests"),
}


@pytest.mark.parametrize("name", RIGHT)
def test_right_methods_pass(name):
    build, options = RIGHT[name] if type(RIGHT[name]) is tuple else (RIGHT[name], {})
    check_method(build, **options)


@pytest.mark.parametrize("name", WRONG)
def test_wrong_methods_fail_with_the_cause(name):
    build, message = WRONG[name]
    with pytest.raises(AssertionError, match=message):
        check_method(build, kind="single_level" if name == "one level" else "shared")


@pytest.mark.parametrize("n", [1, 6, 50])
def test_the_reference_is_stationary_by_automatic_differentiation(n):
    f, g = _problem.PROBLEM

    def residuals(x, y, own):
        z = jnp.linalg.solve(jax.hessian(g, 1)(x, y, own), jax.grad(f, 1)(x, y, own))
        of_x = jax.grad(lambda x: f(x, y, own) - jax.grad(g, 1)(x, y, own) @ z)(x)
        return of_x, jax.grad(g, 1)(x, y, own)

    data = _problem.drawn(n, n)
    x = _problem.upper_solution(data)
    y = _problem.lower_solution(data, x)
    of_x, of_y = jax.jit(jax.vmap(residuals, (None, 0, 0)))(x, y, data)
    np.testing.assert_allclose([*of_x.mean(0), *np.ravel(of_y)], 0, atol=1e-5)


def test_bad_arguments_are_named():
    for name, value in {"kind": "own", "steps": 9, "error": 0, "n": 0}.items():
        with pytest.raises(ValueError, match=f"`{name}`"):
            check_method(method(), **{name: value})
    with pytest.raises(ValueError, match="`build` must be a function"):
        check_method(method()(_problem.PROBLEM))
    with pytest.raises(ValueError, match="ran 4 nodes"):
        check_method(method(S.extra, GOSSIP), 4)
