"""The results of a paper's experiments, as text and as files."""

import dataclasses
from pathlib import Path
from typing import Any

from dbojax.bench import directory, report
from dbojax.bench.papers.paper import Claim, Figure, Paper, Size, Table
from dbojax.bench.report import figures, formats, tables

# The papers of other authors. We run neither their code nor their exact protocols.
_OF_OTHERS = "c2dfb", "csoba", "rabo", "fg2u", "cdadam"
_VERDICTS = "Claims"


def _heading(paper: Paper, title: str) -> str:
    """Return a table's heading, which says what a table on others' work tests."""
    is_of_others = paper.name in _OF_OTHERS
    return f"{title}: our formulation at our sizes" if is_of_others else title


@dataclasses.dataclass(frozen=True)
class Reproduction:
    """The results of a paper's parts, and the verdicts, tables and figures of them."""

    paper: Paper
    size: Size
    results: dict[str, Any]  # by part
    claims: list[Claim]
    exhibits: list[Table | Figure]  # in the order of the page
    environment: dict[str, str]
    differences: list[str] = dataclasses.field(default_factory=list)  # from the paper
    long: bool = False  # whether the long parts ran

    def as_text(self) -> str:
        """Return the tables, then the verdicts, for the terminal."""
        parts = [
            formats.paragraph(f"{title}. {caption}")
            + f"\n{formats.as_text(tables.briefly(cells))}"
            for title, caption, cells in self._tables()
        ]
        parts.append(formats.paragraph(report.footer(self.environment)))
        parts += [*self._caveat(), *self._verdicts_heading("{}.")]
        for statement, verdict, evidence in map(_row, self.claims):
            text = f"{verdict.upper()}: {statement}. {evidence}"
            parts.append(formats.paragraph(text, indent=4))
        parts += map(formats.paragraph, self._differences())
        return "\n\n".join(parts)

    def as_markdown(self) -> str:
        """Return the page, which links to the figures in its own directory."""
        escaped = formats.in_markdown
        flag = "" if self.size == "default" else f" --{self.size}"
        flag += " --long" * bool(self.long and self.paper.long)
        verdicts = [["claim", "verdict", "evidence"], *map(_row, self.claims)]
        parts = [
            f"# {escaped(self.paper.title)}",
            f"{escaped(self.paper.reference)}. This page is the output of",
            f"    dbojax reproduce {self.paper.name}{flag}",
            *self._caveat(),
            *self._verdicts_heading("## {}"),
            formats.as_markdown(verdicts, numbers=False),
            *map(escaped, self._differences()),
        ]
        for each in self.exhibits:
            caption = escaped(each.caption)
            if isinstance(each, Figure):
                parts += [f"![{caption}]({each.name}.png)", caption]
            else:
                title = f"## {escaped(_heading(self.paper, each.title))}"
                parts += [title, caption, formats.as_markdown(each.cells)]
        return "\n\n".join([*parts, report.footer(self.environment)]) + "\n"

    def write(self, out: Path) -> None:
        """Write the page, its tables in LaTeX, and its figures."""
        with directory.claimed(out, names_of(self.paper, out)) as claimed:
            assert claimed is not None
            write(self, claimed)

    def _caveat(self) -> list[str]:
        caveat = "These runs are too short to test the claims. Use the default size."
        caveats = {"short": caveat, "full": self.paper.full}
        return [caveats[self.size]] if caveats.get(self.size) else []

    def _verdicts_heading(self, form: str) -> list[str]:
        text = _heading(self.paper, _VERDICTS)
        return [form.format(text)] if self.claims and text != _VERDICTS else []

    def _differences(self) -> list[str]:
        text = " ".join(["How our setting differs:", *self.differences])
        return [text] if self.differences else []

    def _tables(self) -> list[Table]:
        return [
            each._replace(title=_heading(self.paper, each.title))
            for each in self.exhibits
            if isinstance(each, Table)
        ]


def names_of(paper: Paper, out: Path) -> list[str]:
    """Return the files in a directory whose names a paper's output may have."""
    kinds = "md", "tex", "png", "pdf"
    return [path.name for kind in kinds for path in out.glob(f"{paper.name}*.{kind}")]


def write(reproduction: Reproduction, out: directory.Directory) -> None:
    """Write the files of a reproduction to a directory that is claimed."""
    name, exhibits = reproduction.paper.name, reproduction.exhibits
    captioned = [
        (f"{each.title}. {each.caption}", each.cells) for each in reproduction._tables()
    ]
    contents: dict[str, str | bytes] = {
        f"{name}.md": reproduction.as_markdown(),
        f"{name}.tex": report.latex_file(captioned, reproduction.environment),
    }
    for each in exhibits:
        if isinstance(each, Figure):
            contents |= figures.files(figures.sheet(each.panels), each.name)
    for file, content in contents.items():
        out.write(file, content)


def _row(claim: Claim) -> list[str]:
    cause = claim.cause if claim.verdict == "not reproduced" else ""
    return [claim.statement, claim.verdict, f"{claim.evidence} {cause}".strip()]
