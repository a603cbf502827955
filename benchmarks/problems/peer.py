"""The baseline: jaxopt's implicit differentiation in SciPy's L-BFGS-B, on pooled data.

All options are the defaults, except an inner tolerance of 1e-6 for 1e-3, and conjugate
gradients on the linear system itself. A run ends after 30 seconds.
"""

import time

import jax
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy import optimize


def solve(case):
    """Return the best x and y, as flat vectors, and SciPy's status."""
    import jaxopt

    begin = time.process_time()
    (x0, to_x), (y0, to_y) = map(ravel_pytree, jax.device_put((case.x0, case.y0)))

    def pooled(loss, data):
        each = jax.vmap(loss, (None, None, 0))
        return lambda y, x: each(to_x(x), to_y(y), data).mean()

    f, g = map(pooled, (case.upper, case.lower), case.data)
    inner = jaxopt.LBFGS(g, tol=1e-6, implicit_diff_solve=jaxopt.linear_solve.solve_cg)
    best = [np.inf, x0, y0]

    def loss(x, y):
        y = inner.run(y, x).params
        return f(y, x), y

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
    return best[1], best[2], "success" if end.success else "failure"
