"""`cite` and the pages of the five systems name the same papers."""

import re
from pathlib import Path

import pytest

import dbojax as dbo

PAGES = Path(__file__).parents[2] / "docs"
A, F = dbo.algorithms, dbo.federated
SYSTEMS = {
    "c2dfb": [A.c2dfb],
    "compressed_soba": [A.c_soba, A.cm_soba, A.ef_soba],
    "rabo": [F.rabo, F.rafbo],
    "fg2u": [A.fg2u],
    "cd_adam": [dbo.optim.cd_adam],
}


@pytest.mark.parametrize("page", SYSTEMS)
def test_citations_agree_with_the_bibtex_of_the_page(page, capsys):
    text = (PAGES / f"{page}.md").read_text("utf-8")
    entry = dict(re.findall(r"(\w+) = \{(.*?)\},", text, re.DOTALL))
    *others, last = (name.split()[-1] for name in re.split(r"\sand\s", entry["author"]))
    expected = f"{', '.join(others)} and {last} ({entry['year']}). {entry['title']}."
    for method in SYSTEMS[page]:
        dbo.cite(method)
        assert expected in capsys.readouterr().out


def test_a_paper_of_several_parts_is_cited_in_full_once(capsys):
    dbo.cite(A.c2dfb, dbo.channels.choco, A.c_soba, A.ef_soba)
    printed = capsys.readouterr().out
    assert printed.count("Fully First-order Method") == 1
    assert printed.count("Optimization with Communication Compression") == 1
    assert "(2024), arXiv:2410.14115. The inner rounds follow BEER" in printed
