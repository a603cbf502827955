"""The data and the bytes of the comparison below one bit."""

import numpy as np
import pytest

from benchmarks.below_one_bit import tasks


@pytest.fixture(autouse=True)
def numbered_images(monkeypatch):
    rows = np.arange(4000)
    training = np.float32(rows[:, None].repeat(784, 1) / 4096), np.int32(rows // 400)
    monkeypatch.setattr(tasks, "images", lambda: {"training": training})


def test_the_sites_are_skewed_and_only_the_planted_labels_are_wrong():
    _, _, (few, many) = tasks.drawn(tasks.AS_Y, 0)
    trusted, others = (np.int32(4096 * part[0][..., 0]) for part in (few, many))
    rows = np.hstack([trusted, others])
    assert sorted(rows.flat) == [*range(4000)]
    assert all(np.sort(np.bincount(own // 400))[-2:].sum() > 350 for own in rows)
    np.testing.assert_array_equal(few[1], trusted // 400)
    np.testing.assert_array_equal(many[1] != others // 400, many[2] % 5 < 2)
