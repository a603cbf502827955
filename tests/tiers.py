"""The three tiers of tests; `conftest.py` turns the first two into markers.

    core    `make test`        those in `CORE`
    gate    `.ci/run`          also those in `GATE`, and all that are not marked `slow`
    all     `.ci/run --all`    every test

A name is that of a directory, a file, a test, or one of its cases.
"""

import itertools
from collections.abc import Iterable


def _in(file: str, *tests: str) -> list[str]:
    return [f"tests/{file}::test_{test}" for test in tests]


CORE = (
    # A NumPy loop for each system and variant.
    "tests/reference/test_local_steps.py",
    *_in(
        "reference/test_plus.py",
        "compressed_ef_soba_plus",
        "c2dfb_plus[0.38]",
        "the_penalty_and_the_trial_steps_of_x",
    ),
    *_in(
        "reference/test_pages.py",
        "c2dfb",
        "soba",
        "sub_models",
        "fg2u",
        "zeroth_order",
        "cd_adam",
    ),
    *_in(
        "algorithms/test_devices.py",
        "methods_equal_their_loops",
        "multi_step_variants_equal_their_loops",
    ),
    *_in(
        "federated/test_rabo.py",
        "methods_equal_their_twins[rabo]",
        "methods_equal_their_twins[rafbo]",
        "rafbo_plus_is_rafbo_with_a_smaller_step_of_z_and_static_groups_of_y",
        "error_feedback_delays_moves_and_loses_none",
    ),
    *_in("algorithms/test_fg2u_plus.py", "all_options_together_equal_a_numpy_loop"),
    *_in(
        "hypergradients/test_constant_memory.py",
        "subspace_is_the_projection_of_its_docstring",
    ),
    *_in("optim/test_reference.py", "five_steps_are_those_of_the_loops"),
    *_in("optim/test_cd_adam.py", "forms_of_amsgrad"),
    *_in("optim/test_cd_adam_plus.py", "against_a_loop"),
    *_in("optim/test_control_variates.py", "a_numpy_loop_with_momentum"),
    # The invariants of the components.
    *_in(
        "channels/test_channels.py",
        "gossip_equals_the_loop_over_links_and_keeps_the_mean",
        "a_server_equals_the_loop_over_workers",
        "absent_workers_send_nothing_and_miss_no_difference",
    ),
    *_in(
        "compressors/test_compressors.py",
        *(f"law[{name}]" for name in ("top_k", "random_k", "sign", "blockwise")),
        "bytes",
    ),
    *_in("compressors/test_blockwise.py", "against_a_loop"),
    *_in(
        "test_strategies.py",
        "updates_are_the_published_lines",
        "all_but_diffusion_reach_the_optimum_of_the_mean",
    ),
    *_in(
        "test_oracles.py",
        "directions_are_the_dense_ones",
        "at_their_solutions_they_give_the_hypergradient",
    ),
    *_in("test_topology.py", "weights_are_doubly_stochastic_and_live_on_the_edges"),
    # One run, one resume, and the interface.
    *_in("runner/test_loop.py", "equals_a_python_loop_whatever_the_chunks"),
    *_in(
        "checkpoint/test_run_directory.py",
        "a_run_goes_on_from_its_folder_with_the_same_bits",
    ),
    *_in(
        "compat/test_api.py",
        "every_public_name_is_still_there_and_takes_the_same_arguments",
    ),
)
GATE = ("tests/compat",)


def names(test: str) -> set[str]:
    """Return all names that include a test, given pytest's id of it."""
    parts = test.partition("::")[0].split("/")
    return {*itertools.accumulate(parts, "{}/{}".format), test.partition("[")[0], test}


def of(test: str, is_slow: bool) -> list[str]:
    """Return the markers of a test."""
    if (own := names(test)).intersection(CORE):
        return ["core", "gate"]
    return ["gate"] if not is_slow or own.intersection(GATE) else []


def files(listed: Iterable[str]) -> list[str]:
    """Return the files of some names, so that pytest collects no others."""
    return list(dict.fromkeys(name.partition("::")[0] for name in listed))
