"""The released notebooks and examples run. The gate checks only their names."""

import pytest

from tests.compat.test_manual import PIECES, check

NOTEBOOKS = [name for name in PIECES if name.endswith(".ipynb")]
# The other examples need arguments, a download or several processes. Today's copies
# have tests of their own.
SCRIPTS = [
    f"examples/{name}.py"
    for name in (
        *("groundwater/run", "tolls/run", "mri/run", "incentives/run", "maml"),
        *("shared_prior", "black_box", "paper_figures", "random_communication"),
        *("recipes/noisy", "recipes/outsized", "recipes/stale"),
    )
]


@pytest.mark.release
@pytest.mark.parametrize("name", NOTEBOOKS + SCRIPTS)
def test_a_notebook_or_an_example_runs(name, tmp_path):
    check(name, tmp_path)
