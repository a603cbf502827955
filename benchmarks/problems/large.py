"""`dbo.minimize` with a large y: cleaning 20 000 MNIST labels, and a million entries.

python -m benchmarks.problems.large
"""

import time
import warnings
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo
from benchmarks.common.report import header, table
from dbojax._solver._questions import Nodes
from dbojax.data import _scaling

RUNS = {
    "Newton's method": {"max_rounds": 400},
    "`ef_soba_plus`": {"method": dbo.algorithms.ef_soba_plus, "steps": 300},
}


def cleaning(pixels):
    """Half of the labels are random; ten nodes share 5 000 clean validation images."""
    train, test = (
        part._replace(inputs=part.inputs.reshape(len(part.inputs), -1))
        for part in dbo.data.load("mnist")
    )
    fractions = 1 / 3, 1 / 12, 7 / 12
    shards = dbo.data.distribute(train, 10, fractions=fractions, scaled=pixels == 1)
    # `test=` would give the nodes all rows. The third part is left out instead.
    inputs = test.inputs
    if pixels == 1:
        seen = train.inputs[dbo.data.split(train.labels, fractions, 0)[0]]
        inputs = _scaling.fit(seen * 1.0, False)(inputs)
    tests = dbo.data.stack(inputs, test.labels, [np.arange(len(inputs))])
    shards = shards._replace(test=jax.tree.map(lambda leaf: leaf[0], tests))
    task = dbo.tasks.hyper_cleaning(shards, ridge=0.002)
    for name, options in RUNS.items():
        begin = time.process_time()
        given = task.problem, task.x0, task.y0, task.batch
        result = dbo.minimize(*given, check_rounds=0, **options)
        seconds = time.process_time() - begin
        scores = task.score(result.x, result.y, task.batch, task.test)
        print(result, flush=True)
        yield {
            "pixels": f"0 to {pixels}",
            "method": name,
            "status without a check": result.status,
            "rounds": result.traffic.rounds,
            "MB of a node, both ways": f"{result.traffic.total / 10 / 1e6:.1f}",
            "seconds": f"{seconds:.0f}",
            "test accuracy (%)": f"{100 * scores['test_accuracy']:.1f}",
        }


def copies_of_y(size=10**6):
    """Return the most memory that arrays hold between two rounds, in copies of y."""
    most, ask = 0, Nodes.ask

    def measured(nodes, *questions):
        nonlocal most
        answer = ask(nodes, *questions)
        most = max(most, sum(array.nbytes for array in jax.live_arrays()))
        return answer

    def lower(x, y, target):
        return jnp.mean(jnp.linspace(1, 9, size) * (y - 3) ** 2 + jnp.exp(x) * y**2)

    problem = dbo.Problem(lambda x, y, target: jnp.mean((y - target) ** 2), lower)
    with mock.patch.object(Nodes, "ask", measured):
        result = dbo.minimize(problem, 0.0, jnp.zeros(size), np.array([1.0, 1.5]))
    assert result.success, result.message
    return most / result.y.nbytes


def main():
    warnings.filterwarnings("ignore", "`minimize` ended")
    memory = (
        "With a million entries in y, the arrays of the solver and of the check hold "
        f"at most {copies_of_y():.0f} copies of y."
    )
    rows = [*cleaning(1), *cleaning(255)]
    lines = [*table(rows, left=3), "", memory, "", f"{header()}."]
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()
