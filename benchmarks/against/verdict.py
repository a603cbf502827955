"""The rules by which a program, or a problem of the survey, has got worse."""

from collections.abc import Mapping, Sequence

import numpy as np

Row = Mapping[str, Sequence[float]]  # the "first" and the "last" loss of each seed
NEGLIGIBLE = 0.005  # share of the earlier decrease of the loss


def harm(before: Row, after: Row) -> str:
    """Return why the later losses are worse, or nothing.

    By chance, five seeds are all worse than five others once in 252 times. The test of
    the mean finds a collapse that only some seeds have.
    """
    old, new = (np.array(row["last"]) for row in (before, after))
    old, new = old[np.isfinite(old)], new[np.isfinite(new)]
    if new.size < old.size:
        return "more seeds are not finite"
    if new.size > old.size or not old.size:
        return ""
    decrease = abs(np.mean(before["first"]) - old.mean())
    if new.mean() - old.mean() <= NEGLIGIBLE * decrease:
        return ""
    if new.min() > old.max():
        return "all seeds are worse"
    return "some seeds are far worse" if new.mean() > old.max() + np.ptp(old) else ""


def is_behind(rival: Sequence[float], own: Sequence[float], share: float = 0) -> bool:
    """Return whether a mean score of the yardstick is worse than a rival's.

    A difference within the rival's standard deviation, or a ``share`` of its mean, does
    not count. One that is not finite does, unless the rival's is not either.
    """
    margin = max(np.std(rival, ddof=1), share * np.mean(rival))
    return bool(np.isfinite(margin) and not np.mean(own) <= np.mean(rival) + margin)


def counts(before: Sequence[float], after: Sequence[float]) -> dict[str, int]:
    """Count the survey's poor results, given the share of each gap that is left.

    A result is worse than another if it leaves over twice its share plus a point.
    """
    old, new = np.maximum(before, 0), np.maximum(after, 0)
    problems = {
        "over 5 %": new > 0.05,
        "over 25 %": new > 0.25,
        "worse": new > 2 * old + 0.01,
        "better": old > 2 * new + 0.01,
    }
    return {name: int(chosen.sum()) for name, chosen in problems.items()}
