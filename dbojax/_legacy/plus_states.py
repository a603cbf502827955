"""Continue from the states that the "+" forms had in dbojax 0.4 and 0.5.

In 0.5, C²DFB+ and EF-SOBA+ could restart. The counters and the saved point of restarts
are dropped, and the dual variable of C²DFB+'s preconditioner starts at zero.

In 0.4, they had another rule for step sizes. Every array that both states have
keeps its meaning: x, y, z, the step, and the trackers and copies of gossip. The others
start as in a new run, so x waits until the rule has measured the problem. RAFBO+ had
no error-feedback buffers, which start at zero.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

# The leaves of a strategy's state that only the earlier rule had.
_RETIRED = re.compile(
    r"\.shared$|\.memory\.(curvature|smoothness|first|along_z|oracle)"
    r"|\.strategies\['[xyz]'\]\.(optimizer|channel\.(workers|down))"
)
_OF_RESTARTS = re.compile(r"\.monitor\.(restarts|above)$|\.(rule|memory)\.settled\[")


def migrates(saved: Collection[Any], wanted: Collection[str]) -> bool:
    """Return whether leaves of these names are an earlier form of the wanted ones."""
    gone = [str(name) for name in saved if name not in wanted]
    new = [name for name in wanted if name not in saved]
    if any(name.endswith(".strategies['x'].optimizer.ease") for name in gone):
        is_ours = any(name.endswith(".monitor.ceiling") for name in new)
        return is_ours and all(map(_RETIRED.search, gone))
    if gone and all(map(_OF_RESTARTS.search, gone)):
        return all(".memory.dual" in name for name in new)
    return (
        bool(new)
        and not gone
        and all(
            re.search(r"\.uplink\['[xyz]'\](?!\.(workers|server|down))", n) for n in new
        )
    )
