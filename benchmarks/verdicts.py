"""Copy the claims and verdicts of the five papers' pages into docs/measured.md."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs/measured.md"
PAPERS = "c2dfb", "csoba", "rabo", "fg2u", "cdadam"
HEADER = "| `PAPER` | claim | verdict |\n| --- | --- | --- |\n"
VERDICT = re.compile(r"^\| .+? \| (?:(?:not )?reproduced|inconclusive) \|", re.M)


def table() -> str:
    """Return a row for each claim."""
    rows = []
    for paper in PAPERS:
        path = f"benchmarks/results/{paper}.md"
        first, *others = VERDICT.findall((ROOT / path).read_text("utf-8"))
        rows += [f"| [`{paper}`](../{path}) {first}", *(f"| {row}" for row in others)]
    return HEADER + "\n".join(rows)


if __name__ == "__main__":
    before, rest = PAGE.read_text("utf-8").split(HEADER)
    PAGE.write_text(before + table() + rest[rest.index("\n\n") :], "utf-8")
