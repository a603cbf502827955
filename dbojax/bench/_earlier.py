"""What the output directories of earlier releases need."""

import itertools
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# Runs, those of a paper's parts, and checkpoints of `--task sources`.
_RUNS = re.compile(r"([^/]+/)?finished/[0-9a-f]{24}\.json|source_runs/\w+-[0-9a-f]{12}")
_RECORD = re.compile(rb'^\[record\]\s+dbojax = "', re.MULTILINE)

# The `experiment.toml` of an earlier default benchmark relies on these step sizes.
TUNED: tuple[dict[str, Any], ...] = (
    dict(
        task="distillation",
        model="linear",
        nodes=4,
        steps=100,
        step_sizes={
            "fg2u": (1.0, 0.316),
            "unrolled": (10.0, 0.316),
            "fg2u_plus_both": (10.0, 0.316),
            "unrolled_both": (10.0, 0.316),
            "unrolled_alone": (0.01, 3.16),
        },
    ),
    dict(
        task="cleaning",
        methods=("fg2u", "unrolled", "fg2u_plus"),
        nodes=4,
        partition="iid",
        steps=200,
        step_sizes={
            "fg2u": (0.316, 3.16),
            "unrolled": (0.316, 3.16),
            "fg2u_plus": (0.316, 3.16),
            "frozen fg2u": (0.0, 0.316),
        },
    ),
)


def defaults(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that the `experiment.toml` of an earlier release left out."""
    is_earlier = re.match(r"0\.(\d|1[0-5])\.", str(record.get("dbojax")))
    return {"center": "none", "hold_out": 0} if is_earlier else {}


def is_unlisted(path: Path) -> bool:
    """Return whether a release that kept no list of its files wrote this directory."""
    record = path / "experiment.toml"
    if record.is_file() and _RECORD.search(record.read_bytes()):
        return True
    patterns = "finished/*", "*/finished/*", "source_runs/*"
    paths = itertools.chain(*map(path.glob, patterns))
    return any(_RUNS.fullmatch(p.relative_to(path).as_posix()) for p in paths)
