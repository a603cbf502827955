"""A warning points at the user's call, and no handler hides an error of ours."""

import inspect
import re
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax import bench
from dbojax._helpers import _warnings
from tests.helpers.pairings import RING, D, N, composed

V, FILES = np.zeros((N, D)), sorted(Path(dbo.__file__).parent.rglob("*.py"))


def biased(optimizer, mix=RING, **options):
    move = dbo.strategies.exact_diffusion(dbo.channels.exact(mix), optimizer)
    return composed(move, **options)


def test_each_call_gets_its_warning_under_the_default_filter():
    top = dbo.channels.server(dbo.compressors.top_k(1))
    tx = optax.chain(dbo.communicate(top, nodes=N, axis_name=None), optax.sgd(0.1))
    with warnings.catch_warnings(record=True, action="default") as said:
        line = inspect.currentframe().f_lineno
        jax.eval_shape(biased(optax.adam(0.1)).init, V, V)
        jax.jit(biased(optax.rmsprop(0.1)).init)(V, V)
        jax.eval_shape(tx.init, V[0])
        later = _warnings.once()
        with ThreadPoolExecutor(1) as pool:
            list(pool.map(later, ["from a callback"] * 2))
    places = [(each.filename, each.lineno - line) for each in said]
    assert places == [(__file__, i) for i in (1, 2, 3, 4)]


@pytest.mark.usefixtures("bench_on_one_device")
@pytest.mark.parametrize("jobs", [1, 2])
def test_a_benchmark_names_each_biased_row(jobs):
    def build(s):
        return biased(optax.adam(s.upper_step), s.mix, problem=s.problem)

    methods = [bench.Method(name, build, "graph") for name in ("first", "second")]
    sizes = dict.fromkeys(["first", "second"], (0.01, 0.01))
    small = {"nodes": 3, "samples": 90, "steps": 1, "evaluations": 1, "seeds": 1}
    experiment = bench.Experiment(
        task="coefficients",
        methods=methods,
        step_sizes=sizes,
        controls="none",
        jobs=jobs,
        **small,
    )
    with pytest.warns(dbo.BiasWarning) as said:
        bench.run(experiment)
    assert {each.filename for each in said} == {__file__}
    assert {str(each.message).split()[-1] for each in said} == {"first.", "second."}


def test_one_function_warns_and_each_broad_handler_says_why():
    broad = re.compile(r"(except |suppress\()(Base)?Exception\b[^#\n]*$", re.M)
    for file in FILES:
        text = file.read_text("utf-8")
        assert not broad.search(text), file
        if file.name != "_warnings.py":
            assert not re.search(r"\bwarnings\.warn\b", text), file
