"""A client continues only from a state that survives the next round."""

import numpy as np
import pytest

from dbojax.distributed._guards import stays_usable


@pytest.mark.parametrize(
    ("value", "is_usable"), [(1e19, True), (1e20, False), (np.nan, False)]
)
def test_a_changed_entry_needs_a_finite_square(value, is_usable):
    before, after = np.float32([np.inf, 0]), np.float32([np.inf, value])
    assert stays_usable(before, after) == is_usable
