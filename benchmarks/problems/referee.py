"""The pooled problem in float64. It shares no code with dbojax."""

import functools

import jax
import numpy as np
from jax.flatten_util import ravel_pytree
from scipy import linalg, optimize


def in_float64(function):
    @functools.wraps(function)
    def wrapped(*args, **options):
        with jax.enable_x64(True):
            return function(*args, **options)

    return wrapped


def flat(tree):
    return np.concatenate([np.ravel(a) for a in jax.tree.leaves(tree)]).astype(float)


class Referee:
    """The pooled problem in float64: Newton, implicit gradients and L-BFGS."""

    @in_float64
    def __init__(self, case):
        to_x, to_y = ravel_pytree(case.x0)[1], ravel_pytree(case.whole_y0)[1]

        def pooled(loss, data):
            each = jax.vmap(loss, (None, 0 if case.personal else None, 0))
            return lambda x, y: each(to_x(x), to_y(y), data).mean()

        f, g = map(pooled, (case.upper, case.lower), case.data, strict=True)
        slope = jax.grad(g, 1)
        self.case, self.x0, self.y0 = case, flat(case.x0), flat(case.whole_y0)
        self.f = jax.jit(jax.value_and_grad(f, (0, 1)))
        self.g = jax.jit(jax.value_and_grad(g, 1))
        self.hessian = jax.jit(jax.jacfwd(slope, 1))
        self.mixed = jax.jit(jax.grad(lambda x, y, z: slope(x, y) @ z))

        @jax.jit
        def iterative(x, y, v):
            product = jax.linearize(functools.partial(slope, x), y)[1]
            signs = np.random.default_rng(0).choice([-1.0, 1.0], (16, y.size))
            rows = abs(jax.lax.map(product, signs)).mean(0)
            options = {"tol": 1e-6, "maxiter": 2000, "M": lambda r: r / rows}
            return jax.scipy.sparse.linalg.cg(product, v, **options)[0]

        self.iterative = iterative

    def _inverse(self, x, y, v):
        """Solve with the equilibrated Hessian, whose eigenvalues are made positive."""
        if y.size >= 1000:  # conjugate gradients, for which g must be convex near y
            return np.asarray(self.iterative(x, y, v))
        h = np.asarray(self.hessian(x, y))
        scale = 1 / np.sqrt(np.abs(np.diag(h)) + 1e-300)
        h, v = scale * h * scale[:, None], scale * np.asarray(v)
        try:
            return scale * linalg.cho_solve(linalg.cho_factor(h), v)
        except linalg.LinAlgError:
            values, vectors = np.linalg.eigh(h)
            return scale * (vectors @ (v @ vectors / np.maximum(abs(values), 1e-12)))

    @in_float64
    def lower_solution(self, x, y):
        """Return y*(x) by damped Newton steps from y, and whether they converged."""
        for _ in range(500):
            value, slope = map(np.asarray, self.g(x, y))
            step = self._inverse(x, y, slope)
            if slope @ step < 1e-13 * abs(value) + 1e-20:
                return y - step, True
            for size in 0.5 ** np.arange(50):
                if (
                    float(self.g(x, y - size * step)[0])
                    < value - size * slope @ step / 9
                ):
                    break
            else:
                break
            y = y - size * step
        return y, False

    @in_float64
    def value_and_grad(self, x, y):
        """Return F(x), its gradient and y*(x); Newton starts at y."""
        y, _ = self.lower_solution(x, y)
        value, (f_x, f_y) = self.f(x, y)
        indirect = self.mixed(x, y, self._inverse(x, y, f_y))
        return float(value), np.asarray(f_x) - np.asarray(indirect), y

    @in_float64
    def descend(self, x, y, evaluations=250):
        """Run L-BFGS-B twice from x; return F before and after."""
        first, slope, y = self.value_and_grad(x, y)
        best = [first, x, y]
        unit = np.where(abs(self.x0) > 10, abs(self.x0), 1)
        scale = np.linalg.norm(slope * unit) or 1.0

        def objective(u):
            value, slope, y = self.value_and_grad(u * unit, best[2])
            if value < best[0]:
                best[:] = value, u * unit, y
            return value / scale, slope * unit / scale

        low, high = self.case.bounds or (np.minimum(x, -30), np.maximum(x, 30))
        box = np.column_stack([low / unit, high / unit])
        options = {"m": 30, "maxfun": evaluations, "pgtol": 1e-8}
        for _ in range(2):
            optimize.fmin_l_bfgs_b(objective, best[1] / unit, bounds=box, **options)
        return first, best[0]

    def reference(self):
        """Return F(x0), and F at the local minimum that is reached from x0."""
        return self.descend(self.x0, self.y0)

    def further(self, x, y):
        """Return how far F falls from x, as a fraction of its decrease from x0 to x."""
        value, least = self.descend(flat(x), self._start(y), evaluations=50)
        first = (self.case.reference or self.reference())[0]
        return (value - least) / max(first - value, 1e-300)

    def _start(self, y):
        return self.y0 if self.case.convex else flat(y)

    @in_float64
    def score(self, x, y):
        """Return the fraction of the gap that x closes, and that of the pair (x, y)."""
        first, least = self.case.reference or self.reference()
        x, y = flat(x), flat(y)
        exact, converged = self.lower_solution(x, self._start(y))
        true, seen = float(self.f(x, exact)[0]), float(self.f(x, y)[0])
        return {
            "closed": (first - true) / (first - least),
            "closed_xy": (first - seen) / (first - least),
            "F": true,
            "upper_xy": seen,
            "y_error": float(np.linalg.norm(y - exact) / np.linalg.norm(exact)),
            "newton_ok": converged,
        }
