"""One method gives one result, however it is run."""

import functools
import random

import chex
import pytest

from tests._runner.test_interrupts import default_handler  # noqa: F401
from tests.integration.equivalent import METHODS, WAYS, Program

pytestmark = pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")
program = functools.lru_cache(1)(Program)  # the ways of a seed share its plain run


def comparisons():
    """Deal three ways to each method."""
    for seed, method in enumerate(METHODS):
        first = 3 * (seed % 3)
        for way in WAYS[first : first + 3]:
            name = f"{seed}-{method}-{way.__name__}"
            yield pytest.param(seed, way, id=name)


@pytest.mark.parametrize(("seed", "way"), list(comparisons()))
def test_two_ways_agree(seed, way):
    print(drawn := program(seed))
    drawn.rng = random.Random(seed)
    found, expected = way(drawn)
    assert found[1:] == expected[1:]
    chex.assert_trees_all_close(found.iterates, expected.iterates, rtol=0, atol=1e-9)
