"""The spectral solver against closed forms, and derivatives through it."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.tasks import pde, spectral


def solved(equation, nu, points, steps, **settings):
    run = jax.jit(lambda nu: spectral.solve(equation, nu, points, steps, **settings))
    return np.asarray(run(nu)), np.asarray(spectral.grid(points))


def relative(found, exact):
    return np.linalg.norm(found - exact) / np.linalg.norm(exact)


def test_burgers_equals_the_cole_hopf_formula_of_fourth_order():
    nodes, weights = np.polynomial.hermite.hermgauss(80)
    errors = []
    for steps in (60, 120):
        u, s = solved(spectral.burgers(), 0.05, 128, steps)
        origin = s[:, None] - np.sqrt(4 * 0.05) * nodes[None, :]
        kernel = weights[None, :] * np.exp(-np.cos(np.pi * origin) / (0.1 * np.pi))
        exact = -(kernel * np.sin(np.pi * origin)).sum(1) / kernel.sum(1)
        errors.append(relative(u[-1], exact))
    assert errors[1] < 1e-7
    assert 3.5 < np.log2(errors[0] / errors[1]) < 4.5


@pytest.mark.slow
@pytest.mark.parametrize("make", [spectral.burgers, spectral.allen_cahn, spectral.kdv])
def test_a_tpu_gets_single_precision_which_suffices_for_differences(make, code_of):
    equation = make()

    def difference(nu):
        ahead, here = (spectral.solve(equation, v, frames=9) for v in (nu + 1e-4, nu))
        return ahead - here

    derivative = jax.jit(jax.jacfwd(difference)).trace(equation.nu)
    assert "complex<f64>" not in derivative.lower(lowering_platforms=("tpu",)).as_text()
    exact = jax.jit(difference)(equation.nu)
    code_of("tpu")
    assert 0 < relative(jax.jit(lambda nu: difference(nu))(equation.nu), exact) < 0.01


def test_a_soliton_of_kdv_keeps_its_form():
    nu, speed = 2e-3, 1.0

    def soliton(s):
        width = 2 * np.sqrt(nu / speed)
        return 3 * speed / jnp.cosh(((s + 1.0) % 2 - 1) / width) ** 2

    equation = spectral.kdv()._replace(start=lambda s: soliton(s + 0.5))
    u, s = solved(equation, nu, 128, 800)
    assert relative(u[-1], soliton(s + 0.5 - speed)) < 1e-5


def test_allen_cahn_without_diffusion_is_the_logistic_flow():
    u, _ = solved(spectral.allen_cahn(), 0.0, 72, 900, dealias=False)
    growth = np.exp(5.0)
    exact = u[0] * growth / np.sqrt(1 + u[0] ** 2 * (growth**2 - 1))
    np.testing.assert_allclose(u[-1], exact, atol=1e-8)


@pytest.mark.slow
def test_all_estimators_find_the_slope_of_the_coefficient():
    task = pde.pde_coefficient(spectral.kdv(), points=72, steps=90)
    h = dbo.hypergradients
    quotient = h.zeroth_order(task.problem, task.solver, 1, 1e-6, True, chunk=1)
    exact = h.forward(task.problem, task.solver)

    def misfit(x):
        return task.problem.upper(x, task.solver(None, x, None, None), task.batch)

    @jax.jit
    def all_three(x):
        found = [
            hyper.estimate(jax.random.key(0), x, task.y0, (), task.batch)[0]
            for hyper in (quotient, exact)
        ]
        return *found, jax.grad(misfit)(x), misfit(x), misfit(task.nu)

    zeroth, forward, reverse, here, there = map(float, all_three(task.x0))
    assert reverse == pytest.approx(forward, rel=1e-9)
    assert zeroth == pytest.approx(forward, rel=1e-5)
    assert there < 1e-5 * here
    assert 1e-8 < float(task.solver_error) < 1e-2
    assert pde.observe(task.solution).shape == (8, 8)


def test_the_solver_refuses_single_precision():
    with jax.enable_x64(False), pytest.raises(ValueError, match="needs float64"):
        pde.pde_coefficient(spectral.kdv())
