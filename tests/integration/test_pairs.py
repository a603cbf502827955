"""A seeded sample of the pairs of options; `DBOJAX_PAIRS=all` runs every pair."""

import inspect
import os
import typing

import jax
import pytest

import dbojax as dbo
from tests.integration import pairs

PAIRS, ALL = pairs.pairs(), os.environ.get("DBOJAX_PAIRS") == "all"
SAMPLE = [name for function in pairs.OPTIONS for name in pairs.sample(function, 1)]
SAMPLE += [
    "personal-bounds-participants",
    "minimize-method4-hold_out",
    "minimize-key-hold_out",
    "rafbo_plus-bounds-estimator",
    "minimize-method3-bounds",
    "minimize-checkpoint-resume",
]
# The messages for the combinations that are refused before the first step.
REFUSALS = (
    "cannot be used with Newton's method",
    "cannot be used with a method other than Newton's",
    "does not fit this method",
    "with_keys cannot be used with saba",
    "with_keys=True needs data",
    "Pass resume or checkpoint, not both",
    "replaces the rule that reach scales",
    "penalty needs a lower_step",
    "tie needs a lower_step",
    "Omit inner_steps",
    "needs an undirected graph",
    "local_steps take no momentum",
    "momentum needs a fixed, undirected graph",
    "cannot use a channel with momentum",
    "that changes over time needs compressor=None",
    "needs symmetric weights",
    "control_variates cannot be used with",
    "control_variates needs a channel",
    "On separate clients",
    "has no server to cut",
    "needs compressors whose messages can be cut",
    "Small clients need labels",
    "replaces server_steps[0]",
    "error_feedback needs a contraction",
    "inner replaces lower_step",
    "channel replaces compressor",
    "compresses its own messages",
    "This compressor needs",
    "participants needs a channel with a server",
    "needs all nodes in every round",
)
# The problem, and the number and the axis of its nodes.
FIXED = {"problem", "x0", "y0", "nodes", "axis_name"}


@pytest.mark.parametrize("name", pairs.OPTIONS)
def test_the_table_has_every_option(name):
    modules = dbo, dbo.algorithms, dbo.federated, dbo.optim
    function = next(getattr(m, name) for m in modules if hasattr(m, name))
    options = set()
    for each in inspect.signature(function).parameters.values():
        if each.kind is each.VAR_KEYWORD:
            [keywords] = typing.get_args(typing.get_type_hints(function)[each.name])
            options |= keywords.__annotations__.keys()
        else:
            options.add(each.name)
    assert options - FIXED | {"data"} == pairs.OPTIONS[name].keys()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
@pytest.mark.parametrize("name", PAIRS if ALL else SAMPLE)
def test_a_pair_gives_the_solution_or_a_listed_refusal(name, tmp_path):
    function, options = PAIRS[name]
    if ALL and list(PAIRS).index(name) % 25 == 0:
        jax.clear_caches()  # hundreds of executables would exhaust the memory
    try:
        with jax.enable_x64(False):
            assert pairs.error(function, tmp_path, **options) < 0.1
    except (ValueError, UserWarning) as refusal:
        if not any(text in str(refusal).replace("`", "") for text in REFUSALS):
            raise
        print("refused:", name, refusal)
