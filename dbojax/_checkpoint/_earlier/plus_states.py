"""Continue from the states that the "+" forms had in dbojax 0.4 and 0.5.

In 0.5, C²DFB+ and EF-SOBA+ could restart. The counters and the saved point of restarts
are dropped, and the dual variable of C²DFB+'s preconditioner starts at zero.

In 0.4, they had another rule for step sizes. Every array that both states have
keeps its meaning: x, y, z, the step, and the trackers and copies of gossip. The others
start as in a new run, so x waits until the rule has measured the problem. RAFBO+ had
no error-feedback buffers, which start at zero.
"""

from collections.abc import Callable, Collection

# Fields -> the paths, such as "1/memory/", of our states in a template that have them.
States = Callable[..., list[str]]

_RULE = "monitor/ceiling", "monitor/curvatures/largest", "log_norms"
_OF_RESTARTS = "monitor/restarts/", "monitor/above/", "settled/"
_OF_0_4 = (
    "shared/",
    *(f"memory/{a}" for a in ("curvature", "smoothness", "first", "along_z", "oracle")),
    *(
        f"strategies/{variable}/{field}/"
        for variable in "xyz"
        for field in ("optimizer", "channel/workers", "channel/down")
    ),
)


def changes(states: States, saved: Collection[str]) -> tuple[list[str], list[str]]:
    """Return the prefixes of retired paths, and of paths that ``saved`` may lack."""

    def has(prefix: str) -> bool:
        return any(path.startswith(prefix) for path in saved)

    retired, added = [], []
    for rule in states(*_RULE):
        if has(f"{rule}monitor/restarts/"):
            retired += [rule + field for field in _OF_RESTARTS]
            added += [f"{rule}dual/"]
        elif has(f"{_around(rule)}strategies/x/optimizer/ease/"):
            retired += [_around(rule) + field for field in _OF_0_4]
            added += [_around(rule)]
    federated = states("x", "y", "z", "uplink", "server", "round")
    channels = states("workers", "server", "down")
    for root in federated + states("values/x", "uplink/x", "optimizers/x"):
        buffers = (f"{root}uplink/{variable}/" for variable in "xyz")
        added += [path for path in buffers if not has(path) and path not in channels]
    return retired, added


def with_restarts(states: States, paths: list[str]) -> list[str]:
    """Return the paths of all leaves in 0.5, in order, given those of today."""
    paths = list(paths)

    def under(*prefixes: str) -> list[int]:
        return [i for i, path in enumerate(paths) if path.startswith(prefixes)]

    for rule in states(*_RULE):
        if not under(f"{rule}speed/", f"{rule}dual/"):
            continue  # C²DFB+ with an option that 0.5 lacks
        for field, before in ("restarts", "age"), ("above", "ceiling"):
            [i] = under(f"{rule}monitor/{before}/")
            paths.insert(i + 1, f"{rule}monitor/{field}/")
        # y and z came before the speed of EF-SOBA+, or in place of C²DFB+'s dual.
        i, dual = under(f"{rule}speed/", f"{rule}dual/")[0], under(f"{rule}dual/")
        count = 2 * len(under(f"{rule}log_norms/"))
        paths[i : i + len(dual)] = [f"{rule}settled/{n}/" for n in range(count)]
    return paths


def _around(rule: str) -> str:
    """Return the path of the method's state that holds the state of a rule."""
    return rule.removesuffix("rule/").removesuffix("memory/")
