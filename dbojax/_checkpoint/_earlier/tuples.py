"""Released tuples that have gained fields. Users store them beside their states."""

from collections.abc import Iterator

from dbojax._checkpoint._earlier.plus_states import States

_METRICS = "upper", "hypergrad_norm", "consensus", "ok"
_PROGRESS = "pace", "push", "slope", "held", "travel", "far", "grown", "drift"
_TASK, _LAYOUT = ("problem", "x0", "y0", "sampler"), ("units", "x", "y", "batch")
# The fields that identify a tuple, and those that it gained; the latest version first.
GAINED = (
    (("anchor", "outer", "sent", "skipped"), "failures worker every surplus"),  # 0.15
    (("key", "skipped", "worker"), "worker"),  # 0.15, under `pmap`
    (_PROGRESS, "overshoot curvature"),  # 0.7
    (_PROGRESS, "residual_y residual_z disagreement rise restarts overrun"),  # 0.5
    (_TASK, "main_score maximize tuning_score inner"),  # 0.4
    (_LAYOUT, "sizes"),  # 0.4
    (_METRICS, "hyperobjective"),  # 0.2
)


def lacking(states: States) -> Iterator[tuple[str, ...]]:
    """Yield the paths that a tree lacks, from today's version back to the first."""
    paths: tuple[str, ...] = ()
    yield paths
    for own, gained in GAINED:
        paths += tuple(f"{at}{name}/" for at in states(*own) for name in gained.split())
        yield paths
