"""Source weighting at a budget of bytes, and its dense baselines."""

from dbojax._applications.sources.bench.recipes import (
    METHODS,
    Recipe,
    Trained,
    Training,
    dense_learned,
    dense_uniform,
    relay_learned,
    relay_uniform,
    train,
    within_budget,
)

__all__ = [
    "METHODS",
    "Recipe",
    "Trained",
    "Training",
    "dense_learned",
    "dense_uniform",
    "relay_learned",
    "relay_uniform",
    "train",
    "within_budget",
]
