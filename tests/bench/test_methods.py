"""Methods that draw their own kind of batches work in the benchmark."""

import jax
import pytest

from dbojax import bench
from dbojax.bench.registry.trainers import Trainers

pytestmark = pytest.mark.usefixtures("bench_on_one_device")


@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
@pytest.mark.parametrize("batch_size", [None, 8])
@pytest.mark.parametrize("name", ["adam_local", "saba", "stocbio", "motef"])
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
        assert costs["traffic"].total > 0
