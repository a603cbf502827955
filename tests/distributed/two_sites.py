"""One of two sites that differ in one item at a time; the arguments name the checks."""

import os
import sys
import time
import warnings
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental.multihost_utils import process_allgather, sync_global_devices

import dbojax as dbo
from dbojax._runner import _chunks
from dbojax.nodes import _sites
from tests.distributed import hosts

if __name__ == "__main__":  # pytest imports this file, too
    dbo.processes.start()
    warnings.simplefilter("error", UserWarning)
A, RANK, MESH, SIZE = dbo.algorithms, jax.process_index(), dbo.mesh(2), 4000
LINK = dbo.topology.complete(2)
SYSTEMS = {
    "ef_soba_plus": lambda p, k, **more: A.ef_soba_plus(p, 100 * k, **more),
    "c2dfb_plus": lambda p, k, **more: A.c2dfb_plus(p, 100 * k, graph=LINK, **more),
    "fg2u_plus": lambda p, k, **more: A.fg2u_plus(p, **sizes(k), **more),
    "rafbo_plus": lambda p, k, **more: dbo.federated.rafbo_plus(
        p, capacities=[1, 1], **sizes(k), **more
    ),
    "cd_adam_plus": lambda p, k: A.single_level(
        p, dbo.optim.cd_adam_plus(optax.adam(0.03 * k), nodes=2)
    ),
    "ef_soba": lambda p, k: A.ef_soba(p, compressor=RANDOM, **sizes(k)),
    "c2dfb": lambda p, k: A.c2dfb(
        p, graph=LINK, compressor=None, inner_steps=2, **sizes(k)
    ),
    "fg2u": lambda p, k: A.fg2u(p, **sizes(k)),
    "rabo": lambda p, k: dbo.federated.rabo(p, capacities=[1, 1], **sizes(k)),
    "cd_adam": lambda p, k: A.single_level(
        p, dbo.optim.cd_adam(0.03 * k, dbo.compressors.sign(), nodes=2)
    ),
}
RANDOM = dbo.compressors.random_k(0.5)


class FirstStep(Exception):
    pass


def sizes(k):
    return {"upper_step": 0.03 * k, "lower_step": 0.2}


def problem(own=np.zeros(3, "f4")):  # noqa: B008
    """x* is 3 plus twice the mean of the sites' own data."""
    return dbo.Problem(
        lambda x, y, b: jnp.sum((y - b.mean() - jnp.mean(own)) ** 2),
        lambda x, y, b: jnp.sum((y - x + jnp.mean(own)) ** 2),
    )


def data(rows=3):
    return dbo.place(np.float32([[2] * rows, [4] * rows]), MESH)


def run(
    name, k=1, start=1.0, seed=0, num_steps=100, rows=3, own=(), callbacks=(), **more
):
    method = SYSTEMS[name](problem(*own), k, **more)
    state = dbo.start(method, *np.full((2, SIZE), start, "f4"), MESH, 2)
    return dbo.run(
        method, jax.random.key(seed), state, data(rows), num_steps, callbacks=callbacks
    )


def report(name, **options):
    """Return what is raised before the first step; both sites must agree."""
    COSTS.clear()
    with (
        mock.patch.object(_chunks.Steps, "trace", side_effect=FirstStep),
        pytest.raises((FirstStep, ValueError, UserWarning)) as raised,
    ):
        run(name, **options)
    size = sum(COSTS)
    text = f"{raised.typename}: {raised.value}"
    assert len(set(gather(text))) == 1
    print(name, *options, f"({size} bytes)", text[:170], flush=True)
    assert size < 10_000 or options  # larger counts vary with the kernel's timing
    return text


def counted(value):
    """Record the kernel's bytes of a comparison, without those of the barriers."""

    def sent():
        sync_global_devices("counting")
        time.sleep(0.02)  # so that both read the counter while the link is idle
        size = hosts.loopback()
        time.sleep(0.02)
        return size

    idle, before, result, after = sent(), sent(), gather(value), sent()
    COSTS.append(after - before - (before - idle))
    return result


COSTS, gather = [], _sites.gather
if hosts.LINK in os.environ:
    _sites.gather = counted


def differences(name):
    assert report(name).startswith("FirstStep")
    own = np.full(3, RANK, "f4")
    assert report(name, start=1 + 2e-7 * RANK, own=[own]).startswith("FirstStep")
    apart = {"c2": "FirstStep", "ra": "UserWarning: The initial `x`"}
    setting = "`step size` of `method` differs between process 1 and process 0"
    if name == "cd_adam_plus":  # its rate is a constant inside of optax
        setting = "The settings of `method` differ. Process 1"
    if name in ("ef_soba_plus", "c2dfb_plus"):
        setting = "`steps` of `method` differs"
    for options, expected in [
        ({"start": 1 + RANK}, apart.get(name[:2], "ValueError: The initial `x`")),
        ({"k": 1 + RANK}, f"ValueError: {setting}"),
        ({"seed": RANK}, "`key` differs between process 1 and process 0"),
        ({"num_steps": 9 + RANK}, "ValueError: `num_steps` differs"),
        ({"rows": 3 + RANK}, "ValueError: The shape of the data"),
        ({"own": [np.ones(7 + 4 * RANK, "f4")]}, "UserWarning: The traced step"),
    ]:
        assert expected in report(name, **options)
    with mock.patch.object(dbo, "__version__", f"9.{RANK}"):
        assert "UserWarning: The version of dbojax differs" in report(name)


def own_models():
    def f(x, y, target):
        return ((y - target) ** 2).sum()

    given = dbo.Problem(f, lambda x, y, b: f(x, y, b) + f(x, y, x)), *np.zeros((2, 1))
    targets = dbo.load(lambda site: np.float32([1 + 4 * site]), 2, MESH)
    result = dbo.minimize(*given, targets, personal=True, check_rounds=0)
    [(site, y)] = dbo.unload(result.y).items()
    assert (site, round(y.item(), 2)) == (RANK, (2, 4)[RANK])
    assert result.y[RANK] == y
    assert np.isnan(result.y[1 - RANK])
    for rows in (result.y, dbo.place(result.y, MESH)):
        gaps = dbo.unload(jax.jit(jnp.subtract)(rows, targets))
        assert round(gaps[RANK].item(), 2) == (1, -1)[RANK]
    rows = dbo.unload((dbo.load(np.int32, 4, MESH), -np.arange(4), np.ones(1)))
    assert rows == {node: (node, -node, 1) for node in (2 * RANK, 2 * RANK + 1)}


def others():
    with pytest.raises(ValueError, match=r"read.*process 1.*\[200\].*\[100\]"):
        dbo.load(lambda site: np.arange(100 + 100 * site), 2, MESH)
    assert "ValueError: The settings" in report("rafbo_plus", bounds=(0, 7 + RANK))
    assert "ValueError: The initial" in report("ef_soba_plus", start=1 + RANK)
    assert "(200 and 100)" in report("ef_soba_plus", k=1 + RANK, compressor=None)
    # The objectives use the numbers 1 and 2, too.
    assert "ValueError: `reach`" in report("c2dfb_plus", reach=1.0 + RANK)
    assert "ValueError: `key`" in report("ef_soba", seed=RANK)
    assert "ValueError: `every`" in report("ef_soba", callbacks=[dbo.progress()] * RANK)
    assert "UserWarning: The traced" in report("ef_soba", own=[0.7 + RANK])
    with pytest.raises(ValueError, match=r"`x0` differs.*`max_rounds` differs"):
        dbo.minimize(problem(), 1.0 + RANK, 0.0, data(), max_rounds=50 + RANK)

    own = [np.full(3, RANK, "f4")]
    for name, start in ("ef_soba", 1), ("c2dfb", 1 + RANK):
        state, history = run(name, start=start, own=own, num_steps=150)
        np.testing.assert_allclose(process_allgather(state.x, tiled=True), 4, atol=0.1)
        assert not history.problems()

    rate = np.full(1, 0.01, "f4")
    SYSTEMS["changing"] = lambda p, k: A.soba(
        p, channel=dbo.channels.server(), upper_step=lambda _: rate[0], lower_step=0.2
    )
    with pytest.warns(UserWarning, match="`state.x` differs between process 1"):
        _, history = run("changing", callbacks=[lambda *_: rate.fill(0.01 * RANK)])
    assert "The sites disagree" in history.problems()[-1]

    stop = (
        [mock.Mock(side_effect=dbo.Stop)] if RANK else [dbo.early_stopping("step", 99)]
    )
    given = lambda key, v, _: (v + v.mean(), {}), jax.random.key(0), data(), (), 9
    assert len(dbo.run(*given, every=2, callbacks=stop)[1]) == 2


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        checks = {"others": others, "own_models": own_models}
        checks[argument]() if argument in checks else differences(argument)
