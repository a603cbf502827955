"""The example of the alphabets, on made-up characters."""

import jax
import numpy as np
import pytest

from examples import alphabets

pytestmark = pytest.mark.usefixtures("float32")


@pytest.mark.release
def test_an_episode_keeps_the_drawers_apart():
    # The three "pixels" of an image are its alphabet, its character and its drawer.
    sites = [
        np.moveaxis(np.mgrid[i : i + 1, :m, :20][:, 0], 0, -1)
        for i, m in enumerate((14, 55))
    ]
    batch = jax.device_get(jax.jit(alphabets.episodes(sites))(jax.random.key(0), 3))
    for i, site in enumerate(sites):
        for level in batch:
            assert (level.data.images[i, :, 0] == i).all()
            assert (level.data.images[i, :, 1] == level.data.labels[i]).all()
        judges, teachers = (set(level.data.images[i, :, 2]) for level in batch)
        assert judges ^ teachers == set(range(alphabets.TRAINING))
        assert len(set(batch.lower.data.labels[i])) == len(site)


@pytest.mark.release
def test_a_new_alphabet_gets_its_ridge_head():
    rng = np.random.default_rng(0)
    sites, x = alphabets.start(
        [rng.standard_normal((m, 20, 20, 20, 1), "f4") for m in (2, 3)], 0
    )
    with jax.numpy_rank_promotion("allow"):
        for site, head in zip(sites, alphabets.fitted(x, sites), strict=True):
            a = alphabets.embedded(x, site)
            gram = np.einsum("cdi,cdj->ij", a, a) + alphabets.RIDGE * np.eye(64)
            wanted = np.linalg.solve(gram, a.sum(1).T)
            np.testing.assert_allclose(head[:, : len(site)], wanted, atol=1e-3)
