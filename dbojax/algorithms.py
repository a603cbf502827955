"""Published bilevel methods, and `compose`, which builds them from components."""

from dbojax._baselines.dsbo import dsbo, gdsbo, ma_dsbo, mdbo
from dbojax._compose.compose import Phase, Shared, compose
from dbojax._compose.single_level import single_level
from dbojax._compose.single_loop import d_soba, single_loop, sparkle
from dbojax._compose.sources import source_weighting
from dbojax._compose.step_rule import AdaptiveSteps
from dbojax._systems.c2dfb.plus import c2dfb_plus
from dbojax._systems.c2dfb.published import c2dfb
from dbojax._systems.fg2u.personal import personal
from dbojax._systems.fg2u.plus import fg2u_plus
from dbojax._systems.fg2u.published import fg2u
from dbojax._systems.soba.plus import ef_soba_plus
from dbojax._systems.soba.published import c_soba, cm_soba, ef_soba, ma_soba, saba, soba

__all__ = [
    "AdaptiveSteps",
    "Phase",
    "Shared",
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
