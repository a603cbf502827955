"""The baseline: jaxopt's implicit differentiation in SciPy's L-BFGS-B, on pooled data.

All options are the defaults, except an inner tolerance of 1e-6 for 1e-3, and conjugate
gradients on the linear system itself. A run ends after 30 seconds. With a y for each
node, the solver is mapped over the nodes.
"""

import functools
import time

import jax
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy import optimize


def solve(case):
    """Return the best x and y, and SciPy's status."""
    import jaxopt

    begin = time.process_time()
    (x0, to_x), (y0, to_y) = map(ravel_pytree, jax.device_put((case.x0, case.y0)))

    def pooled(loss, data):
        each = jax.vmap(loss, (None, None, 0))
        return lambda y, x: each(to_x(x), to_y(y), data).mean()

    def solved(f, g, x, y, *data):
        linear = jaxopt.linear_solve.solve_cg
        inner = jaxopt.LBFGS(g, tol=1e-6, implicit_diff_solve=linear)
        y = inner.run(y, x, *data[1:]).params
        return f(y, x, *data[:1]), y

    def own(loss):
        return lambda y, x, batch: loss(to_x(x), to_y(y), batch)

    def loss(x, y):
        if not case.personal:
            return solved(
                *map(pooled, (case.upper, case.lower), case.data, strict=True), x, y
            )
        one = functools.partial(solved, own(case.upper), own(case.lower), x)
        values, y = jax.vmap(one)(y, *jax.device_put(case.data))
        return values.mean(), y

    best = [np.inf, x0, np.stack([y0] * case.nodes) if case.personal else y0]
    both = jax.jit(jax.value_and_grad(loss, has_aux=True))

    def objective(x):
        (value, y), gradient = both(x.astype(x0.dtype), best[2])
        if value < best[0]:
            best[:] = value, x.copy(), y
        return float(value), np.asarray(gradient, float)

    def stop(_):
        if time.process_time() - begin > 30:
            raise StopIteration

    bounds = case.bounds and optimize.Bounds(*case.bounds)
    options = {"jac": True, "method": "L-BFGS-B", "bounds": bounds, "callback": stop}
    end = optimize.minimize(objective, np.asarray(x0, float), **options)
    y = (jax.vmap(to_y) if case.personal else to_y)(best[2])
    return best[1], y, "success" if end.success else "failure"
