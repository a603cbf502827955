"""The results of a paper's experiments, as text and as files."""

from __future__ import annotations

import dataclasses
import textwrap
from pathlib import Path
from typing import Any

from dbojax._text import for_terminal
from dbojax.bench import figures, report, tables
from dbojax.bench.papers.paper import Claim, Figure, Paper, Size, Table

__all__ = ["Reproduction"]


@dataclasses.dataclass(frozen=True)
class Reproduction:
    """The results of a paper's parts, and the verdicts, tables and figures of them."""

    paper: Paper
    size: Size
    results: dict[str, Any]  # by part
    claims: list[Claim]
    exhibits: list[Table | Figure]  # in the order of the page
    environment: dict[str, str]

    def as_text(self) -> str:
        """Return the tables, then the verdicts, for the terminal."""
        parts = [
            for_terminal(f"{title}. {caption}") + f"\n{tables.as_text(cells)}"
            for title, caption, cells in self._tables()
        ]
        parts.append(report.footer(self.environment))
        parts += self._caveat()
        for statement, verdict, evidence in map(_row, self.claims):
            text = for_terminal(f"{verdict.upper():6}  {statement}. {evidence}")
            parts.append(textwrap.fill(text, 88, subsequent_indent=" " * 8))
        return "\n\n".join(parts)

    def as_markdown(self) -> str:
        """Return the page, which links to the figures in its own directory."""
        escaped = tables.in_markdown
        flag = "" if self.size == "default" else f" --{self.size}"
        verdicts = [["claim", "verdict", "evidence"], *map(_row, self.claims)]
        parts = [
            f"# {escaped(self.paper.title)}",
            f"{escaped(self.paper.reference)}. This page is the output of",
            f"    dbojax reproduce {self.paper.name}{flag}",
            *self._caveat(),
            tables.as_markdown(verdicts, numbers=False),
        ]
        for each in self.exhibits:
            caption = escaped(each.caption)
            if isinstance(each, Figure):
                parts += [f"![{caption}]({each.name}.png)", caption]
            else:
                heading = f"## {escaped(each.title)}"
                parts += [heading, caption, tables.as_markdown(each.cells)]
        return "\n\n".join([*parts, report.footer(self.environment)]) + "\n"

    def write(self, out: Path) -> None:
        """Write the page, its tables in LaTeX, and its figures."""
        captioned = [(f"{t.title}. {t.caption}", t.cells) for t in self._tables()]
        latex = report.as_latex(captioned, self.environment)
        (out / f"{self.paper.name}.md").write_text(self.as_markdown(), "utf-8")
        (out / f"{self.paper.name}.tex").write_text(latex, "utf-8")
        for each in self.exhibits:
            if isinstance(each, Figure):
                figures.save(figures.sheet(each.panels), out / each.name)

    def _caveat(self) -> list[str]:
        caveat = "These runs are too short to test the claims. Use the default size."
        return [caveat] if self.size == "short" else []

    def _tables(self) -> list[Table]:
        return [each for each in self.exhibits if isinstance(each, Table)]


def _row(claim: Claim) -> list[str]:
    if claim.held:
        return [claim.statement, "held", claim.evidence]
    return [claim.statement, "failed", f"{claim.evidence} {claim.cause}".strip()]
