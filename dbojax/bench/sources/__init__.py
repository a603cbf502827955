"""Source weighting at a budget of bytes, and its dense baselines.

Without ``--test``, ``dbojax bench --task sources`` splits the target's documents evenly
into validation and test data. Its default sources come from installed packages, so the
results change with their versions. The defaults suit a CPU; on an accelerator, raise
``--steps``, ``--batch-size`` and ``--length``.
"""

from dbojax.bench.sources.recipes import (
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
