"""One color for each method, in all panels of a figure."""

import itertools
from collections.abc import Iterable, Sequence

from dbojax.bench._outcomes import Comparison


def numbered(panels: Iterable[Sequence[str]]) -> dict[str, int]:
    """Return a number for each label; in a panel, only a control repeats one.

    The "+" forms come first, so that they share a number unless they share a panel.
    """
    own = [{each: each.replace(", x frozen", "") for each in panel} for panel in panels]
    panels, numbers = [[*panel.values()] for panel in own], {}
    labels = dict.fromkeys(label for panel in panels for label in panel)
    for label in sorted(labels, key=lambda each: not each.split(",")[0].endswith("+")):
        taken = {numbers.get(other) for p in panels if label in p for other in p}
        numbers[label] = next(k for k in itertools.count() if k not in taken)
    return {each: numbers[method] for panel in own for each, method in panel.items()}


def of_results(comparisons: Sequence[Comparison]) -> dict[str, int]:
    """Return a number for the title of each row."""
    return numbered([o.title for o in each.outcomes] for each in comparisons)
