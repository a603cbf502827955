"""The groundwater example on the fields of Norne and SPE10, with its baselines.

It reads PERM_0704.prop and PERM_SPE10MODEL1.INC of github.com/OPM/opm-data. Finished
runs are kept in results/gallery; delete that directory to measure again.
"""

import sys

import numpy as np
import scipy.optimize
from scipy import sparse

from benchmarks.common import report
from benchmarks.gallery._shared import SEEDS, arguments, publish, stored

sys.path.append(str(report.ROOT / "examples" / "groundwater"))

import fields
from aquifer import HEIGHT, SENSORS, SHAPE, WIDTH, Pumping, Survey, solver
from groundwater_io import STEPS
from kriging import kriging, uniform

from examples.groundwater import run as example

FIELDS = {
    "Norne": ("PERM_0704.prop", (46, 112, 22), "6:26,10:90:2,1"),
    "SPE10": ("PERM_SPE10MODEL1.INC", (100, 1, 20), ":40,0,:"),
}
PENALTIES = 1e2, 1e3, 1e4, 1e5, 1e6


def _differences() -> sparse.csr_array:
    """Return the differences across all faces, those to the boundary included."""
    steps = (np.eye(k + 1, k) - np.eye(k + 1, k, -1) for k in SHAPE)
    down, across = map(sparse.coo_array, steps)
    blocks = sparse.kron(down, np.eye(WIDTH)), sparse.kron(np.eye(HEIGHT), across)
    return sparse.csr_array(sparse.vstack(blocks))


FACES = _differences()
MEANS = sparse.diags_array(1 / abs(FACES).sum(1)) @ abs(FACES)
INNER = FACES[FACES.sum(1) == 0]
LAPLACIAN = FACES.T @ FACES
PRIOR = example.PRIOR * (INNER.T @ INNER + 0.1 * sparse.eye_array(SENSORS.size))
AT_SENSORS = np.eye(SENSORS.size)[SENSORS.ravel()]


def objective(
    x: np.ndarray, tests: Pumping, penalty: float = np.inf
) -> tuple[float, np.ndarray]:
    """Return F and its gradient at a flat x, or those of the one-level problem.

    That problem adds ``penalty`` times the PDE's squared, whitened residual to the
    misfit. It is quadratic in the drawdowns, which are eliminated exactly.
    """
    on_grid = solver(x.reshape(SHAPE))

    def solve(rows: np.ndarray) -> np.ndarray:
        return on_grid(rows.reshape(-1, *SHAPE)).reshape(rows.shape)

    u = solve(tests.pumps.reshape(-1, x.size))
    weights = tests.weights[:, SENSORS]
    errors = left = weights * (u[:, SENSORS.ravel()] - tests.readings[:, SENSORS])
    if penalty < np.inf:
        green = solve(AT_SENSORS)
        slack = green @ (LAPLACIAN @ green.T) / penalty
        systems = np.eye(len(slack)) + weights[:, :, None] * slack * weights[:, None]
        left = np.linalg.solve(systems, errors[..., None])[..., 0]
    z = solve((weights * left) @ AT_SENSORS)
    if penalty < np.inf:
        u -= solve(z @ LAPLACIAN) / penalty
    by_face = np.exp(MEANS @ x) * ((FACES @ u.T) * (FACES @ z.T)).sum(1)
    return (errors * left).sum() + x @ (PRIOR @ x), 2 * (PRIOR @ x - by_face @ MEANS)


@stored
def pooled(field: np.ndarray, seed: int, penalty: float) -> np.ndarray:
    survey = Survey.simulate(field, seed)
    found = scipy.optimize.minimize(
        objective,
        uniform(survey).ravel(),
        args=(survey.training, penalty),
        jac=True,
        method="L-BFGS-B",
        options={"ftol": 1e-7},
    )
    if not found.success:
        raise SystemExit(f"L-BFGS has not converged: {found.message}")
    return found.x.reshape(SHAPE)


@stored
def on_ring(field: np.ndarray, seed: int, steps: int, compressor: str | None) -> tuple:
    sites = Survey.simulate(field, seed).sites()
    return example.fit(sites, steps, seed, compressor=compressor)


def compare(field: np.ndarray) -> list[dict[str, str]]:
    surveys = [Survey.simulate(field, seed) for seed in SEEDS]

    def row(name: str, maps: list, sent: float = 0) -> dict[str, str]:
        pairs = list(zip(surveys, maps, strict=False))
        errors = [survey.test.error(x) for survey, x in pairs]
        losses = [objective(x.ravel(), survey.training)[0] for survey, x in pairs]
        return {
            "method": name,
            "test error, %": report.spread(errors),
            "by seed": ", ".join(f"{error:.1f}" for error in errors),
            "F": f"{np.mean(losses):.3f}",
            "MB": f"{sent / 1e6:.0f}" if sent else "",
        }

    def validation(penalty: float) -> float:
        return surveys[0].validation.error(pooled(field, SEEDS[0], penalty))

    best = min(PENALTIES, key=validation)
    ours = [on_ring(field, seed, STEPS, "blockwise") for seed in SEEDS]
    dense, sent = on_ring(field, SEEDS[0], STEPS, None)
    one_level = [pooled(field, seed, best) for seed in SEEDS]
    return [
        row("C²DFB+", [x for x, _ in ours], ours[0][1]),
        row("C²DFB+, dense, first seed", [dense], sent),
        row("bilevel, pooled", [pooled(field, seed, np.inf) for seed in SEEDS]),
        row(f"one-level penalty of {best:,.0f}, pooled", one_level),
        row("kriging", [kriging(survey) for survey in surveys]),
        row("x frozen at the best constant", [uniform(survey) for survey in surveys]),
        row("the true field", [survey.truth for survey in surveys]),
    ]


def main() -> None:
    flags, lines = arguments(__doc__, [file for file, _, _ in FIELDS.values()]), []
    for name, (file, grid, section) in FIELDS.items():
        rows = compare(fields.read(flags.data / file, grid, section))
        lines += ["", f"{name}, section `{section}`:", "", *report.table(rows)]
    publish("groundwater", lines, flags.save)


if __name__ == "__main__":
    main()
