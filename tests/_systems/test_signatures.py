"""The short signatures of the systems build the methods of their papers."""

import jax
import jax.numpy as jnp
import pytest

import dbojax as dbo
from dbojax._compose.step_sizes import as_optimizer
from dbojax._tracing import cache
from tests.helpers import toys

A, C, F, K = dbo.algorithms, dbo.channels, dbo.federated, dbo.compressors
TASK, STEPS = toys.task(), {"upper_step": 0.02, "lower_step": 0.1}
RING = dbo.topology.ring(toys.N)
MIX = dbo.mixing.mixer(dbo.topology.metropolis(RING))
TOP, RANDOM, CAPACITIES = K.top_k(2), K.random_k(2), [1.0] * 4 + [0.5] * 4
INNER = dbo.hypergradients.descent(TASK.problem, as_optimizer(0.1), 3)
SCALARS = dbo.hypergradients.forward_scalars(TASK.problem, INNER, 4)
FLEET = F.fleet(F.coordinates(TASK.x0, TASK.y0), CAPACITIES, participants=4)
# method, its short arguments, and the same from parts
SAME = {
    "c2dfb": (
        A.c2dfb,
        {"graph": RING, "compressor": TOP},
        {"channel": C.exact(MIX, 0.6), "lower_channel": C.choco(MIX, TOP, 0.3)},
    ),
    "c_soba": (
        A.c_soba,
        {"lower_compressor": RANDOM},
        {"channel": C.server(), "lower_channel": C.server(RANDOM)},
    ),
    "cm_soba": (
        A.cm_soba,
        {"compressor": RANDOM, "rounds": 2},
        {"channel": C.server(K.multi_step(RANDOM, 2))},
    ),
    "ef_soba": (
        A.ef_soba,
        {"compressor": RANDOM, "lower_compressor": TOP},
        {"channel": C.diana(RANDOM), "lower_channel": C.ef21(TOP)},
    ),
    "fg2u": (
        A.fg2u,
        {"inner_steps": 3, "directions": 4},
        {"channel": C.server(), "hyper": SCALARS, "lower_step": None},
    ),
    "fg2u_plus": (
        A.fg2u_plus,
        {"inner_steps": 3},
        {"channel": C.server(), "inner": INNER, "lower_step": None},
    ),
    "rabo": (
        F.rabo,
        {
            "capacities": CAPACITIES,
            "participants": 4,
            "compressor": TOP,
            "rule": F.staggered(),
        },
        {"channel": F.channel(FLEET, TOP), "extracted": False},
    ),
}


@pytest.mark.parametrize(("method", "short", "long"), SAME.values(), ids=SAME)
@pytest.mark.filterwarnings("ignore::dbojax.BiasWarning")
def test_short_and_long_arguments_give_the_same_program(method, short, long):
    def program(arguments):
        made = method(TASK.problem, **STEPS | arguments)
        state = jax.eval_shape(made.init, *dbo.replicate((TASK.x0, TASK.y0), toys.N))
        return cache.trace(made.step, jax.random.key(0), state, TASK.batch)[0]

    assert program(short) == program(long)


@pytest.mark.parametrize(
    ("method", "arguments", "message"),
    [
        (A.c2dfb, {}, "needs a `graph`"),
        (A.c2dfb, {"channel": C.exact(MIX), "compressor": TOP}, "either `channel`"),
        (A.c2dfb, {"graph": RING, "lower_channel": C.exact(MIX)}, "needs `channel`"),
        (A.c2dfb, {"graph": RING, "compressor": RANDOM}, "needs a contraction"),
        (A.c_soba, {"channel": C.server(), "compressor": TOP}, "one or the other"),
        *(
            (
                method,
                {"channel": C.server(), name: C.choco(MIX, TOP, 0.3)},
                f"^`{name}` of the SOBA family .*sparkle",
            )
            for method in (A.soba, A.ma_soba, A.c_soba, A.cm_soba, A.ef_soba)
            for name in ("channel", "lower_channel")
        ),
        (A.cm_soba, {"rounds": 2}, "needs a `compressor`"),
        (A.fg2u, {"hyper": SCALARS}, "one or the other"),
        (A.fg2u, {"lower_step": None}, "needs `lower_step`"),
        (A.fg2u_plus, {"inner": INNER}, "one or the other"),
        (A.fg2u_plus, {"lower_step": None}, "needs `lower_step`"),
        (A.fg2u_plus, {"channel": C.exact(MIX)}, "`fg2u_plus` needs a channel with a"),
        (F.rafbo, {"rule": F.static(), "channel": F.channel(FLEET)}, "or the other"),
        (F.rafbo_plus, {"capacities": [1], "labels": "unit"}, "must be a pair"),
        (F.rafbo_plus, {"capacities": [1], "lower_step": -1}, "`lower_step` must be"),
        (F.rabo, {}, "need `capacities`"),
        (F.rabo, {"capacities": [1], "channel": F.channel(FLEET)}, "one or the other"),
    ],
)
def test_missing_and_conflicting_arguments(method, arguments, message):
    with pytest.raises(ValueError, match=message):
        method(TASK.problem, **STEPS | arguments)


def test_matrices_need_labels():
    method = F.rabo(TASK.problem, capacities=[1.0, 0.5], rule=F.static(), **STEPS)
    with pytest.raises(ValueError, match="need `labels`"):
        method.init(jnp.ones((1, 2, 2)), jnp.ones((1, 2)))


def test_ef_soba_refuses_compression_without_feedback():
    with pytest.raises(ValueError, match="without error feedback"):
        A.ef_soba(TASK.problem, channel=C.server(RANDOM), **STEPS)
    A.ef_soba(TASK.problem, channel=C.server(), **STEPS)
