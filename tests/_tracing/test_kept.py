"""Traces that outlive a process."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._tracing import kept
from dbojax.distributed import rounds
from tests.helpers.clients import one_round

pytest.importorskip("flatbuffers")


def test_a_rebuilt_protocol_answers_alike_without_tracing(tmp_path):
    traced, store = [], {}

    def protocol():
        def loss(w, batch):
            traced.append(batch.shape)
            return jnp.sum((w[None] - batch) ** 2)

        tx = dbo.optim.cd_adam(0.1, dbo.compressors.sign(), nodes=1)
        return dbo.optim.protocol(tx, loss, jnp.zeros(4))

    def load(client, t, directory):
        return np.random.default_rng(t).normal(size=(2 + (t == 4), 4))

    lasting = protocol()
    ours, plain = (rounds.Server(lasting, tmp_path / name) for name in "ab")
    for _ in range(5):
        request = ours.requests([0])[0]
        with kept.keeping(store):
            packet = rounds.reply(protocol(), load, 0, tmp_path, request)
        assert ours.finish({0: packet}).counted == (0,)
    assert traced == [(2, 4), (3, 4)]
    for _ in range(5):
        one_round(plain, load)
    chex.assert_trees_all_close(ours.model, plain.model, rtol=1e-12)


def test_what_cannot_be_kept_is_traced_again(monkeypatch):
    monkeypatch.setattr(kept, "_MOST_BYTES", 5000)
    table, v = np.random.default_rng(0).normal(size=1000), jnp.ones(())
    with kept.keeping(store := {}):
        for _ in range(2):
            assert (
                kept.jit("host", lambda v: jax.pure_callback(np.negative, v, v))(v)
                == -1
            )
            np.testing.assert_array_equal(
                kept.jit("large", lambda v: v * table)(v), table
            )
    assert sum(map(len, store.values())) < 100
