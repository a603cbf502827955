"""`minimize` with a y for each node, against closed forms."""

import functools
import re

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._helpers._lower_level import lower_level
from tests._solver.calls import ZERO, assert_equal, minimize, raising
from tests.helpers import methods, toys

A, H, partial = dbo.algorithms, dbo.hypergradients, functools.partial
CURVATURES = np.array([[1.0], [3.0]])  # y_i = x / a_i, so x* = 1.2; if shared, x* = 2
STEPS = {"upper_step": 0.1, "lower_step": 0.4}


def upper(x, y, a):
    return jnp.mean((y - 1) ** 2)


def lower(x, y, a):
    return jnp.sum(a * y**2 / 2 - jnp.resize(x, y.shape) * y)


run = partial(minimize, upper, lower, ZERO + 3, data=CURVATURES)


def with_inner(problem, steps, **options):
    inner = H.descent(problem, optax.sgd(0.4), steps, **options)
    server = {"channel": dbo.channels.server(), "upper_rule": dbo.strategies.allreduce}
    return A.personal(
        problem, upper_step=0.5, hyper=H.checkpointed(problem, inner), **server
    )


def composed(problem):
    x = dbo.strategies.allreduce(dbo.channels.server(), optax.sgd(0.1))
    y = dbo.strategies.diffusion_cta(dbo.channels.local(), optax.sgd(0.4))
    return A.compose(problem, dbo.oracles.soba(problem), A.Phase(x, y, y))


METHODS = {
    "rabo": partial(dbo.federated.rabo, capacities=[1.0, 1.0], **STEPS),
    "fg2u": partial(A.fg2u, directions=2, **STEPS),
    "fg2u_plus": partial(A.fg2u_plus, windows=1, depth=2, **STEPS),
    "personal": lambda problem: with_inner(problem, 20),
    "compose": composed,
}


def assert_solves(result):
    assert result.success, result.message
    assert result.loss == pytest.approx(0.2, abs=1e-3)
    np.testing.assert_allclose(result.y, [[1.2, 1.2], [0.4, 0.4]], atol=0.02)


def test_newtons_method_sends_nothing_of_the_size_of_y():
    assert_solves(run(personal=True))
    large = run(np.zeros(1000), personal=True)
    assert large.success
    for traffic in (large.traffic, large.check_traffic):
        assert 0 < traffic.message + traffic.down <= 8 * 15 * traffic.rounds


def test_on_a_mesh_y_stays_at_its_node_and_a_checkpoint_resumes(tmp_path):
    on_mesh = partial(run, data=dbo.place(CURVATURES, dbo.mesh(2)), personal=True)
    assert_solves(whole := on_mesh())
    assert [shard.data.shape for shard in whole.y.addressable_shards] == [(1, 2)] * 2
    with pytest.raises(SystemExit):
        on_mesh(checkpoint=tmp_path, callbacks=raising(SystemExit, 3))
    assert_equal(on_mesh(checkpoint=tmp_path), whole)
    with pytest.raises(ValueError, match="of the same"):
        on_mesh(resume=whole, personal=False)


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_method_says_that_its_y_is_personal(name):
    assert_solves(run(method=METHODS[name], steps=150))


def test_rafbo_shares_y():
    result = run(
        method=partial(dbo.federated.rafbo, capacities=[1, 1], **STEPS), steps=300
    )
    assert result.success
    np.testing.assert_allclose([result.x, result.y], [[2, 2], [1, 1]], atol=0.01)


def test_an_inner_solver_that_starts_afresh_is_judged_on_its_own_iterate():
    def maml(problem):  # y_i = (1.4 - 0.4 a_i) x, which is x and x / 5
        return with_inner(problem, 1, start=lambda key, x, y: x)

    result = run(method=maml, steps=50)
    assert result.success
    np.testing.assert_allclose(result.x, 1.2 / 1.04, atol=1e-3)
    assert result.loss == pytest.approx(1 - 1.2**2 / 2.08)


def test_only_methods_that_never_send_y_call_it_personal():
    y = dbo.replicate(toys.task().y0, methods.N)
    found = {n for n, m in methods.methods().items() if lower_level(m).personal(y)}
    assert found == {n for n in methods.methods() if re.match("fg2u|personal|rabo", n)}
