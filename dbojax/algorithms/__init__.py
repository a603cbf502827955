"""Published bilevel methods, and `compose`, which builds them from components."""

from typing import TYPE_CHECKING

from dbojax.algorithms._personal import personal
from dbojax.algorithms.adaptive import adaptive
from dbojax.algorithms.c2dfb import c2dfb
from dbojax.algorithms.compose import Phase, Shared, compose
from dbojax.algorithms.dsbo import dsbo, gdsbo, ma_dsbo, mdbo
from dbojax.algorithms.fg2u import fg2u, fg2u_plus
from dbojax.algorithms.plus import c2dfb_plus, ef_soba_plus
from dbojax.algorithms.single_level import single_level
from dbojax.algorithms.single_loop import d_soba, single_loop, sparkle
from dbojax.algorithms.soba import c_soba, cm_soba, ef_soba, ma_soba, saba, soba
from dbojax.algorithms.step_rule import AdaptiveSteps

if TYPE_CHECKING:  # `_legacy.paths` loads these on demand
    from dbojax._applications.sources.method import source_weighting

__all__ = [
    "AdaptiveSteps",
    "Phase",
    "Shared",
    "adaptive",
    "c2dfb",
    "c2dfb_plus",
    "c_soba",
    "cm_soba",
    "compose",
    "d_soba",
    "dsbo",
    "ef_soba",
    "ef_soba_plus",
    "fg2u",
    "fg2u_plus",
    "gdsbo",
    "ma_dsbo",
    "ma_soba",
    "mdbo",
    "personal",
    "saba",
    "single_level",
    "single_loop",
    "soba",
    "source_weighting",
    "sparkle",
]
