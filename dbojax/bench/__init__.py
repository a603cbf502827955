"""Compare methods on one task at equal tuning: the library behind ``dbojax bench``."""

from dbojax.bench import statistics
from dbojax.bench._predictor import Predictor
from dbojax.bench.experiment import Experiment
from dbojax.bench.experiment_files import read
from dbojax.bench.presets import SYSTEMS
from dbojax.bench.registry.methods import METHODS, Method, Setting
from dbojax.bench.report.plotting import plot
from dbojax.bench.results import Comparison, Outcome, Results
from dbojax.bench.running import run

__all__ = [
    "METHODS",
    "SYSTEMS",
    "Comparison",
    "Experiment",
    "Method",
    "Outcome",
    "Predictor",
    "Results",
    "Setting",
    "plot",
    "read",
    "run",
    "statistics",
]
