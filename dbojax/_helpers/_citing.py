"""Print the papers behind functions of dbojax."""

import inspect
import re
import sys
from typing import Any

from dbojax._helpers import _check

# The papers of the five systems, by arXiv identifier.
_PAPERS = {
    "2410.14115": "Wen, Liu, Abdelmoniem, Zhou and Xu (2024). A Communication and "
    "Computation Efficient Fully First-order Method for Decentralized Bilevel "
    "Optimization.",
    "2405.18858": "He, Hu, Huang, Lu, Wang and Yuan (2024). Distributed Bilevel "
    "Optimization with Communication Compression. ICML, PMLR 235:17877-17920.",
    "2512.24667": "Li, Zhang, Zheng, Shi, Yuan, Cheng and Yu (2025). Distributed "
    "Bilevel Optimization with Dual Pruning for Resource-limited Clients.",
    "2406.14095": "Shen, Wang, Yang, Li, Wang, Zhang, Scarlett, Zhu and Kawaguchi "
    "(2024). Memory-Efficient Gradient Unrolling for Large-Scale Bi-level "
    "Optimization. NeurIPS.",
    "2111.00705": "Wang, Lin and Chen (2022). Communication-Compressed Adaptive "
    "Gradient Method for Distributed Nonconvex Optimization. AISTATS, "
    "PMLR 151:6292-6320.",
}


def cite(*parts: Any) -> None:
    """Print the papers behind methods, channels, compressors and estimators.

    The papers of the five systems are cited in full, with authors, year and title,
    under the first part that refers to each.

    Args:
        parts: dbojax functions, e.g. ``dbo.algorithms.c2dfb``.

    Examples:
        >>> cite(dbo.algorithms.ma_soba, dbo.compressors.natural)
        algorithms.ma_soba
            Chen, Xiao and Balasubramanian (2023), arXiv:2306.12067.
        compressors.natural
            Horváth et al. (2019), arXiv:1905.10988.
    """
    _check.that(parts, "`cite` needs functions of dbojax, e.g. `dbo.algorithms.soba`.")
    printed: set[str] = set()
    for part in parts:
        name, module = getattr(part, "__name__", None), inspect.getmodule(part)
        known = name and module and module.__name__.startswith("dbojax.")
        message = "`cite` needs functions of dbojax, e.g. `dbo.algorithms.soba`; got "
        _check.that(known, f"{message}{type(part).__name__}.")
        root = vars(sys.modules["dbojax"])
        faces = (n for n in root["__all__"] if inspect.ismodule(root.get(n)))
        package = next((n for n in faces if vars(root[n]).get(name) is part), "dbojax")
        references = _references(part)
        for paper in _PAPERS.values():  # the full citation below has the title
            title = paper.partition("). ")[2].partition(".")[0]
            references = references.replace(f", {title},", ",")
        print(f"{package}.{name}\n    {references}")
        for identifier, paper in _PAPERS.items():
            if identifier in references and identifier not in printed:
                printed.add(identifier)
                print(f"    {paper} arXiv:{identifier}.")


def _references(part: Any) -> str:
    """Return the section "References" of a docstring as plain text."""
    text = inspect.getdoc(part) or ""
    section = re.search(r"^References:\n((?: .*\n?|\n)+)", text, re.MULTILINE)
    if section is None:
        return "No paper is named."
    plain = re.sub(r":\w+:`([^`]*)`|``([^`]*)``", r"\1\2", section[1])
    return " ".join(plain.split())
