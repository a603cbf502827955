"""The text of a site's error stays at the site."""

import sys
import traceback

import jax.numpy as jnp
import pytest

import dbojax as dbo
from dbojax.distributed import flower, rounds

CELL = "Jane Doe"


@pytest.mark.parametrize(
    "load", [lambda *_: float(CELL), lambda *_: sys.exit(CELL), lambda *_: {CELL: "a"}]
)
def test_the_server_learns_only_the_type(tmp_path, caplog, load):
    tx = dbo.optim.cd_adam(0.1, dbo.compressors.sign(), nodes=1)
    protocol = dbo.optim.protocol(tx, lambda w, b: jnp.sum(w * b), jnp.zeros(4))
    request = rounds.Server(protocol, tmp_path / "run").requests([0])[0]
    with pytest.raises(RuntimeError, match="the site's log") as caught:
        flower._private_reply(protocol, load, 0, tmp_path, request)
    assert CELL not in "".join(traceback.format_exception(caught.value))
    assert CELL in caplog.text
    with pytest.raises(ValueError, match="This is client 1"):
        flower._private_reply(protocol, load, 1, tmp_path, request)
