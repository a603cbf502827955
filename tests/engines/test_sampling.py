"""On Flower, the server draws its clients, and they replay what they have missed."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from tests.engines.namespace import isolated, lines


@pytest.mark.engine
def test_cd_adam_plus_with_two_of_four_clients_equals_the_simulation(tmp_path):
    targets = np.random.default_rng(0).standard_normal((4, 64), "f4")
    for client, own in enumerate(targets):
        (tmp_path / f"client{client}").mkdir()
        np.save(tmp_path / f"client{client}/targets.npy", own)
    isolated("flwr", tmp_path, "sampling.py")
    reports, last = lines(tmp_path / "sampled.jsonl"), np.zeros(4, int)
    assert [len(report["counted"]) for report in reports] == [2] * 4
    with jax.enable_x64(False):
        tx = dbo.optim.cd_adam_plus(optax.adam(0.05), nodes=4, axis_name=None)
        params = jnp.zeros(64)
        state, update = tx.init(params), jax.jit(tx.update)
        down = optax.tree.get(state, "traffic").down
        for t, report in enumerate(reports):
            drawn, gradients = report["counted"], 2 * (params[None] - targets)
            mask = dbo.Participation(np.isin(range(4), drawn), 2)
            updates, state = update(gradients, state, params, mask=mask)
            params += updates
            np.testing.assert_allclose(report["model"], params, atol=1e-6)
            assert report["down"] == {str(c): (t - last[c]) * down for c in drawn}
            last[drawn] = t
    assert max(max(report["down"].values()) for report in reports) > down
