"""Federated bilevel methods whose clients may hold only a part of the model."""

from dbojax._baselines.federated import fedbio, fednest, shrofbo, simfbo
from dbojax._systems.rabo.coverage import mask
from dbojax._systems.rabo.door import rabo, rafbo
from dbojax._systems.rabo.plus import rafbo_plus
from dbojax._systems.rabo.protocol import protocol
from dbojax._systems.rabo.rounds import federated
from dbojax._systems.rabo.rules import magnitude, random_units, staggered, static
from dbojax._systems.rabo.submodels import channel, coordinates, fleet, layout

__all__ = [
    "channel",
    "coordinates",
    "fedbio",
    "federated",
    "fednest",
    "fleet",
    "layout",
    "magnitude",
    "mask",
    "protocol",
    "rabo",
    "rafbo",
    "rafbo_plus",
    "random_units",
    "shrofbo",
    "simfbo",
    "staggered",
    "static",
]
