"""The benchmark's entries of `dbojax.recipes` for a graph with a shared y."""

from dbojax.bench import METHODS

lead_soba = METHODS["lead_soba"]
lead_penalty = METHODS["lead_penalty"]
sldbo = METHODS["sldbo"]
dsgda_gt = METHODS["dsgda_gt"]
sun_dsbo = METHODS["sun_dsbo"]
vrdbo = METHODS["vrdbo"]
