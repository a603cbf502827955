"""Continue the runs that one process began; `test_migration.py` launches this."""

import sys
from pathlib import Path

import jax
import optax

import dbojax as dbo
from tests.compat import serialized

CLIPPED = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1))
FORMS = {"cd_adam_plus": {"inner": CLIPPED}, "ef_soba_plus": {}}

if __name__ == "__main__":
    jax.config.update("jax_enable_x64", True)
    dbo.processes.start()
    mesh = dbo.mesh(4)
    for name, options in FORMS.items():
        step, state = serialized.start(name, mesh, 3 * serialized.LAST, **options)
        channel = state[1][0].exchange.channel if options else state.strategies["x"]
        assert channel.server["bias"].shape == (4, 4)
        serialized.solve(step, state, mesh, checkpoint=Path(sys.argv[1], name))
