"""Every listed method works in the benchmark, with and without minibatches."""

import jax
import pytest

from dbojax import bench
from dbojax.bench.registry.trainers import Trainers

pytestmark = pytest.mark.usefixtures("bench_on_one_device")

IN_GATE = "adam_local", "saba", "stocbio", "motef"
NAMES = [
    pytest.param(name, marks=() if name in IN_GATE else pytest.mark.slow)
    for name in bench.METHODS
]


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
@pytest.mark.parametrize("batch_size", [None, 8])
@pytest.mark.parametrize("name", NAMES)
def test_a_method_is_traced_or_refused_with_its_reason(name, batch_size):
    task = "representation" if bench.METHODS[name].bilevel else "classification"
    experiment = bench.Experiment(
        task=task, model="mlp:8", samples=200, nodes=4, methods=[name], steps=20,
        batch_size=batch_size, controls="none",
    )  # fmt: skip

    def traced():
        trainers = Trainers(experiment)
        return trainers[trainers.entries[0]].parts(trainers.run(0, {}))

    if (name, batch_size) == ("saba", None):
        with pytest.raises(ValueError, match="SABA needs a `batch_size`"):
            traced()
    else:
        parts = traced()
        state, costs = parts.step.results
        assert jax.tree.structure(state) == jax.tree.structure(parts.init.results)
        assert (costs["traffic"].total == 0) == (name == "unrolled_alone")


@pytest.mark.parametrize(
    ("task", "model", "name", "sizes"),
    [
        ("classification", "linear", "adam_local+none", (0, 0.03)),
        ("coefficients", None, "lead_penalty", (0.1, 0.3)),
    ],
)
def test_a_method_learns_by_its_name_on_minibatches(task, model, name, sizes):
    experiment = bench.Experiment(
        task=task, model=model, methods=[name], step_sizes={name: sizes}, steps=60,
        batch_size=32, evaluations=1, seeds=1, controls="none", shard_nodes="always",
    )  # fmt: skip
    [outcome] = bench.run(experiment).comparisons[0].outcomes
    assert outcome.mean("test_accuracy") > 0.7
