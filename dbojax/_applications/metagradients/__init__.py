"""Metagradients: derivatives of training in hyperparameters or sample weights."""

from dbojax._applications.metagradients.batches import Sampled, epochs, weighted
from dbojax._applications.metagradients.federated import Federated, federated_training
from dbojax._applications.metagradients.influence import Check, influence, retrain_check
from dbojax._applications.metagradients.mixture import Mixture, mixture
from dbojax._applications.metagradients.tracin import tracin
from dbojax._applications.metagradients.training import training

__all__ = [
    "Check",
    "Federated",
    "Mixture",
    "Sampled",
    "epochs",
    "federated_training",
    "influence",
    "mixture",
    "retrain_check",
    "tracin",
    "training",
    "weighted",
]
