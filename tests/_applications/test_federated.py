"""Slopes of sources that stay with their owners, against one machine."""

import re
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import dbojax as dbo
from dbojax._tracing import cache as programs
from dbojax.testing import wire

OWNERS, SOURCES, ROWS, STEPS = 4, 12, 9, 12  # three sources and nine rows for each
OWN = SOURCES // OWNERS
RNG = np.random.default_rng(0)
DATA = RNG.normal(size=(SOURCES, 50, 4)) + RNG.normal(size=(SOURCES, 1, 1))
TARGET = RNG.normal(size=(64, 4))
START = {"in": RNG.normal(size=(3, 5)), "out": RNG.normal(size=5)}
WEIGHTS = RNG.uniform(0.5, 1.5, SOURCES)
OPTIMIZER = optax.adam(0.05, eps_root=1e-8)


def losses(params, rows):
    return (jnp.tanh(rows[:, :3] @ params["in"]) @ params["out"] - rows[:, 3]) ** 2


def target_loss(params):
    return losses(params, TARGET).mean()


def batches(owner, step):
    """Rows of the owner's sources, and the number of each row's source."""
    row = np.random.default_rng([owner, step]).integers(0, 50, ROWS)
    source = OWN * owner + np.arange(ROWS) % OWN
    return dbo.Sampled(source, DATA[source, row])


def find(batches=batches, **options):
    settings = {"owners": OWNERS, "steps": STEPS} | options
    given = dbo.weighted(losses), OPTIMIZER, batches, target_loss, WEIGHTS, START
    return dbo.federated_training(*given, **settings)


@pytest.fixture(scope="module")
def exact():
    """Loss and slopes on one machine, which has the rows of all owners."""
    rows, groups = DATA.reshape(-1, 4), np.arange(SOURCES).repeat(50)

    def joined(step):
        own = [batches(owner, step) for owner in range(OWNERS)]
        source, data = (np.concatenate(parts) for parts in zip(*own, strict=True))
        row = (rows[None] == data[:, None]).all(-1).argmax(1)
        assert (groups[row] == source).all()
        return dbo.Sampled(row, data)

    train = dbo.training(dbo.weighted(losses, groups), OPTIMIZER, joined, STEPS)
    return jax.value_and_grad(lambda x: target_loss(train(x, START)))(WEIGHTS)


@pytest.mark.slow
def test_dense_messages_give_the_slopes_of_one_machine(exact):
    result, size = find(mesh=dbo.mesh(1)), 8 * 20
    np.testing.assert_allclose(result.loss, exact[0], rtol=1e-12)
    np.testing.assert_allclose(result.slopes, exact[1], rtol=0, atol=1e-12)
    assert (result.forth.message, result.forth.down) == (STEPS * size, STEPS * size)
    assert result.back.message == STEPS * size + WEIGHTS.nbytes


def test_on_many_devices_only_short_messages_cross(exact, monkeypatch):
    sent = []

    def counted(f):
        def call(*args):
            sent.append(wire(program.lower(*args).compile()))
            return program(*args)

        program = programs.jit(f)
        return call

    monkeypatch.setattr("dbojax._applications.metagradients.federated.jit", counted)
    int8 = dbo.compressors.scaled(dbo.compressors.int8())
    channel = dbo.channels.ef14(int8, int8)
    result = find(forth=channel, back=channel)
    assert np.corrcoef(result.slopes, exact[1])[0, 1] > 0.99
    assert result.forth.message == STEPS * (
        20 + 8
    )  # a byte for each entry, and a scale
    # Each of the four devices gets the messages of the three others.
    messages = result.forth.message + result.back.message - WEIGHTS.nbytes
    assert sent[0]["all-gather"] == 4 * 3 * messages
    # The rest crosses once: the memories' start, the slopes and a few counters.
    assert sent[0]["all-reduce"] <= 2 * 3 * (2 * 8 * 20 + WEIGHTS.nbytes + 64)


def test_what_cannot_be_used_is_refused():
    def uneven(owner, step):
        source, rows = batches(owner, step)
        return dbo.Sampled(source[owner:], rows[owner:])

    def faulty(owner, step):
        source, rows = batches(owner, step)
        return dbo.Sampled(source, np.where(owner + step == 9, np.nan, rows))

    for words, options in {
        "`batches(1, 0)` must match `batches(0, 0)`": {"batches": uneven},
        "function of (owner, step)": {"batches": lambda step: None},
        "a client are not finite": {"batches": faulty, "mesh": dbo.mesh(1)},
        "`forth` needs a channel with a server": {
            "forth": dbo.channels.exact(dbo.mixing.mixer(np.full((4, 4), 0.25)))
        },
        "`steps` must be a positive integer": {"steps": 0},
    }.items():
        with pytest.raises(ValueError, match=re.escape(words)):
            find(**options)


if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    dbo.processes.start()
    seen = set()

    def own(owner, step):
        seen.add(owner)
        return batches(owner, step)

    found = find(own)
    assert seen == {jax.process_index()}  # rows of other owners are never read
    if jax.process_index() == 0:
        np.save(sys.argv[1], found.slopes)
