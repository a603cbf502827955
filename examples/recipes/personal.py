"""The benchmark's entries of `dbojax.recipes` with a personal y."""

from dbojax.bench import METHODS

lopa = METHODS["lopa"]
interact = METHODS["interact"]
diamond = METHODS["diamond"]
duet = METHODS["duet"]
