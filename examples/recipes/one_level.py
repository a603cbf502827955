"""The benchmark's entries of `dbojax.recipes` for one level and minimax."""

from dbojax.bench import METHODS

choco_sgd = METHODS["choco_sgd"]
beer = METHODS["beer"]
motef = METHODS["motef"]
lead = METHODS["lead"]
deepsqueeze = METHODS["deepsqueeze"]
dasha = METHODS["dasha"]
econtrol = METHODS["econtrol"]
ef21_p = METHODS["ef21_p"]
dm_hsgd = METHODS["dm_hsgd"]
