"""The benchmark's entries of `dbojax.recipes` for a server."""

from dbojax.bench import METHODS

amigo = METHODS["amigo"]
stocbio = METHODS["stocbio"]
f2sa = METHODS["f2sa"]
srba = METHODS["srba"]
memfbo = METHODS["memfbo"]
