"""Federated bilevel methods whose clients may hold only a part of the model."""

from dbojax.federated._protocol import protocol
from dbojax.federated.baselines import fedbio, fednest, shrofbo, simfbo
from dbojax.federated.coverage import mask
from dbojax.federated.plus import rafbo_plus
from dbojax.federated.rabo import rabo, rafbo
from dbojax.federated.rounds import federated
from dbojax.federated.rules import magnitude, random_units, staggered, static
from dbojax.federated.submodels import channel, coordinates, fleet, layout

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
