"""The methods of `dbojax.recipes`."""

import inspect
from collections.abc import Callable
from typing import Any

import optax

from dbojax import recipes
from dbojax.base import Algorithm
from dbojax.bench._method import Method, Setting, for_feedback


def _method(label: str, recipe: Callable[..., Algorithm], **fields: Any) -> Method:
    """Return a recipe's entry, which passes it the arguments that it has."""
    takes = list(inspect.signature(recipe).parameters)

    def build(s: Setting, **keywords: Any) -> Algorithm:
        common = {
            "graph": s.mix,
            "gamma": s.gamma,
            "nodes": s.nodes,
            "compressor": s.compressor,
        }
        # All but these two have error feedback, which needs a contraction.
        if (
            s._everywhere
            and s.compressor
            and recipe not in (recipes.dasha, recipes.lead)
        ):
            common["compressor"] = for_feedback(s.compressor)
        for name, size in s.step_sizes.items():
            # A setting's number may be zero, and checkpoints hold it as a constant.
            is_number = isinstance(size, int | float) and recipe is not recipes.memfbo
            common[name] = optax.sgd(size) if is_number else size
        given = {name: value for name, value in common.items() if name in takes}
        return recipe(s.problem, **given | keywords)

    fields.setdefault("network", "graph" if "graph" in takes else "server")
    return Method(label, build, bilevel="upper_step" in takes, factory=recipe, **fields)


METHODS: dict[str, Method] = {
    "lead_soba": _method("LEAD-SOBA", recipes.lead_soba, compressor="blockwise"),
    "lead_penalty": _method(
        "LEAD-penalty", recipes.lead_penalty, compressor="blockwise"
    ),
    "sldbo": _method("SLDBO", recipes.sldbo),
    "dsgda_gt": _method("DSGDA-GT", recipes.dsgda_gt),
    "sun_dsbo": _method("SUN-DSBO", recipes.sun_dsbo),
    "vrdbo": _method("VRDBO", recipes.vrdbo),
    "dm_hsgd": _method("DM-HSGD", recipes.dm_hsgd),
    "amigo": _method("AmIGO", recipes.amigo),
    "stocbio": _method("stocBiO", recipes.stocbio),
    "f2sa": _method("F²SA", recipes.f2sa),
    "srba": _method("SRBA", recipes.srba),
    "memfbo": _method("MemFBO", recipes.memfbo, network="clients", compresses=False),
    "lopa": _method("LoPA", recipes.lopa, personal=True),
    "interact": _method("INTERACT", recipes.interact, personal=True),
    "diamond": _method("DIAMOND", recipes.diamond, personal=True),
    "duet": _method("DUET", recipes.duet, personal=True),
    "choco_sgd": _method("CHOCO-SGD", recipes.choco_sgd, compressor="top_k:0.3"),
    "beer": _method("BEER", recipes.beer, compressor="top_k:0.3"),
    "motef": _method("MoTEF", recipes.motef, compressor="top_k:0.3"),
    "lead": _method("LEAD", recipes.lead, compressor="blockwise"),
    "deepsqueeze": _method("DeepSqueeze", recipes.deepsqueeze, compressor="top_k:0.3"),
    "dasha": _method("DASHA", recipes.dasha, compressor="random_k:0.3"),
    "econtrol": _method("EControl", recipes.econtrol, compressor="top_k:0.3"),
    "ef21_p": _method("EF21-P", recipes.ef21_p, compressor="top_k:0.3"),
}
