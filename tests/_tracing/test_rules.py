"""Custom derivative rules are found however this version of JAX represents them."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._tracing import rules

UPGRADES = ("jax_custom_vjp3", "jax_custom_jvp3", "jax_remat3")
OPTIONS = inspect.signature(jax.custom_vjp.defvjp).parameters


@pytest.fixture(params=[False, True], ids=["default", "upgraded"])
def _flags(request):
    known = {k: v for k, v in jax.config.values.items() if k in UPGRADES}
    for name, value in known.items():
        jax.config.update(name, request.param or value)
    yield
    for name, value in known.items():
        jax.config.update(name, value)


def square(**options):
    f = jax.custom_vjp(lambda y: y**2)
    f.defvjp(lambda y: (f(y), y), lambda y, g: (2 * y * g,), **options)
    return f


def in_a_jvp_rule():
    f = jax.custom_jvp(lambda y: y * square()(y))
    f.defjvps(lambda dy, _, y: 3 * square()(y) * dy)
    return f


@pytest.mark.usefixtures("_flags")
def test_a_custom_vjp_is_found_wherever_it_is():
    def scanned(y):
        return jax.lax.scan(lambda y, _: (square()(y), None), y, length=2)[0]

    ruled = [square(), jax.jit(square()), jax.checkpoint(square()), scanned]
    if "generic_batching" in OPTIONS:
        ruled.append(square(generic_batching=True))
    plain = [jnp.square, jax.nn.relu, jax.checkpoint(jnp.sin)]
    v = jnp.ones(2)
    for f in ruled + plain:
        assert rules.commute(lambda x, y, _, f=f: f(x * y).sum(), v, v, 0) == (
            f in plain
        )
        forward = rules.has_forward_mode(lambda y, x, _, f=f: f(x * y), v, v, 0)
        assert forward == (f in plain)
    assert rules.has_forward_mode(lambda y, x, z: square()(z) * y, v, v, v)
    assert not rules.smooth(lambda v: v * jax.lax.stop_gradient(v), v)


@pytest.mark.usefixtures("_flags")
@pytest.mark.parametrize("rule", [square, in_a_jvp_rule])
def test_implicit_hypergradients_through_custom_rules(rule, key):
    f = jax.checkpoint(rule())

    def lower(x, y, batch):  # y* = x
        return jnp.sum((y - x) ** 2 + f(y - x))

    hyper = dbo.hypergradients.cg(dbo.Problem(lambda x, y, batch: y.sum(), lower))
    x = jnp.ones(3)
    slope = jax.jit(hyper.estimate)(key, x, x, hyper.init(x, x), None)[0]
    np.testing.assert_allclose(slope, 1)
