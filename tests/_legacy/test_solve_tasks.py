"""`solve` on real data, compared with the best of the step sizes of its method."""

import jax
import numpy as np
import pytest

import dbojax as dbo
from dbojax.solver import at_solution
from tests.solver import problems

pytestmark = pytest.mark.slow

# Tasks, and the largest ratio of the loss to that of the best of seven long runs.
TASKS = {
    problems.cancer: 1.05,
    problems.sources: 1.05,
    problems.wine: 1.2,
    problems.diabetes: 1.2,
}


@pytest.fixture(autouse=True)
def broadcasting():
    """Losses of users add vectors to matrices."""
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.mark.parametrize("make", TASKS)
def test_the_search_finds_a_good_step(make):
    case = make()
    result = dbo.solve(*case, graph=dbo.topology.ring(8), steps=300)
    # Some gain more with more steps, and the report says so.
    assert result.ok or result.report.endswith("Increase `steps`.")
    assert result.cost < 3.2  # runs of 300 steps
    assert result.loss <= TASKS[make] * min(long_runs(case))


def long_runs(case):
    """Upper losses at y*(x) for steps from 0.001 to 1."""
    channel = dbo.channels.exact(
        dbo.mixing.mixer(dbo.topology.metropolis(dbo.topology.ring(8)))
    )

    def build(step):
        return dbo.algorithms.adaptive(
            case.problem, channel=channel, upper_step=step, steps=300
        )

    sweep = dbo.sweep(build, 10 ** np.arange(-3, 0.5, 0.5), batch_axis=None)
    state = sweep.init(*dbo.replicate(dbo.replicate((case.x0, case.y0), 8), 7))
    state, _ = dbo.run(
        sweep, jax.random.key(0), state, case.data, 300, stop_on_nonfinite=False
    )

    @jax.jit
    @jax.vmap
    def losses(x, y):
        x, y = dbo.node_mean((x, y))
        return at_solution(case.problem, case.data, x, y)[1]

    return np.nan_to_num(losses(state.x, state.y), nan=np.inf)


@pytest.mark.parametrize("make", [dbo.tasks.quadratic, dbo.tasks.worker_quadratic])
def test_published_quadratics_are_solved(make):
    task = make(n=8)
    start, graph = (task.x0, task.y0), dbo.topology.ring(8)
    result = dbo.solve(task.problem, *start, task.batch, graph=graph, steps=300)
    least = task.exact.value(task.exact.x_star)
    assert task.exact.value(result.x) <= 1.001 * least
