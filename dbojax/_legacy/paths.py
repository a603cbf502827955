"""Module paths of earlier releases, and the modules that they lead to."""

from __future__ import annotations

import importlib
import importlib.abc
import importlib.util
import sys
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any

MOVED = {
    "dbojax._derivatives": "dbojax._helpers._derivatives",  # in pickled states
    "dbojax.bench.clients": "dbojax.bench.report.clients",
    "dbojax.bench.components": "dbojax.bench.registry.components",
    "dbojax.bench.entries": "dbojax.bench.registry.entries",
    "dbojax.bench.example_texts": "dbojax.bench.sources.example_texts",
    "dbojax.bench.examples": "dbojax.bench.registry.datasets",
    "dbojax.bench.families": "dbojax.bench.registry.tasks",
    "dbojax.bench.figures": "dbojax.bench.report.figures",
    "dbojax.bench.formats": "dbojax.bench.report.formats",
    "dbojax.bench.methods": "dbojax.bench.registry.methods",
    "dbojax.bench.page": "dbojax.bench.report.page",
    "dbojax.bench.problems": "dbojax.bench.registry.problems",
    "dbojax.bench.programs": "dbojax.bench.engine.programs",
    "dbojax.bench.scheduling": "dbojax.bench.engine.execution",
    "dbojax.bench.scoring": "dbojax.bench.engine.scoring",
    "dbojax.bench.sources_command": "dbojax.bench.sources.command",
    "dbojax.bench.stacking": "dbojax.bench.engine.stacking",
    "dbojax.bench.store": "dbojax.bench.engine.store",
    "dbojax.bench.tables": "dbojax.bench.report.tables",
    "dbojax.bench.training": "dbojax.bench.engine.training",
    "dbojax.bench.unfinished": "dbojax.bench.engine.checkpoints",
    "dbojax.bench.workers": "dbojax.bench.engine.executors",
    "dbojax.citing": "dbojax._helpers._citing",
    "dbojax.demos.language_model": "dbojax.models.causal_lm",
    "dbojax.demos.reading": "dbojax.data.text_files",
    "dbojax.machines": "dbojax.distributed.supervisor",
    "dbojax.processes": "dbojax.distributed.processes",
    "dbojax.run": "dbojax._legacy.run",
    "dbojax.run.batches": "dbojax.runner.batches",
    "dbojax.run.callbacks": "dbojax.runner.callbacks",
    "dbojax.run.disks": "dbojax.checkpoint.saves",
    "dbojax.run.divergence": "dbojax.runner.divergence",
    "dbojax.run.folder": "dbojax.checkpoint.run_directory",
    "dbojax.run.history": "dbojax.runner.history",
    "dbojax.run.loop": "dbojax.runner.loop",
    "dbojax.run.problems": "dbojax.runner.diagnostics",
    "dbojax.run.programs": "dbojax._tracing.cache",
    "dbojax.run.sweeps": "dbojax.runner.sweeps",
    "dbojax.saving": "dbojax.checkpoint.saves",
    "dbojax.solve": "dbojax.solver",
    "dbojax.solve.report": "dbojax.solver.report",
    "dbojax.solve.runs": "dbojax.solver.runs",
    "dbojax.solve.search": "dbojax.solver.step_search",
    "dbojax.solve.shards": "dbojax.data.padding",
    "dbojax.solve.smoothness": "dbojax.solver.curvature",
    "dbojax.solve.solver": "dbojax.solver.driver",
    "dbojax.sweeps": "dbojax._legacy.sweeps",
    "dbojax.tasks.data": "dbojax._legacy.tasks_data",
    "dbojax.tasks.faults": "dbojax.data.validation",
    "dbojax.tasks.samplers": "dbojax.data.samplers",
    "dbojax.tasks.tables": "dbojax.data.tables",
    "dbojax.training": "dbojax.metagradients",
    "dbojax.training.checked": "dbojax.metagradients.validation",
    "dbojax.training.cost": "dbojax.metagradients.cost",
    "dbojax.training.data": "dbojax.data.epochs",
    "dbojax.training.influence": "dbojax.metagradients.influence",
    "dbojax.training.loop": "dbojax.metagradients.training",
    "dbojax.training.mixture": "dbojax.metagradients.mixture",
    "dbojax.training.owners": "dbojax.metagradients.federated",
    "dbojax.training.replay": "dbojax.metagradients.replay",
    "dbojax.training.similarity": "dbojax.metagradients.tracin",
    "dbojax.training.states": "dbojax.checkpoint.replay_store",
    "dbojax.which_images": "dbojax._legacy.which_images",
    "dbojax.which_step": "dbojax._legacy.which_step",
}

# `import dbojax` does not load these: they need extras, or run as scripts.
_ON_DEMAND = "dbojax.demos.", "dbojax.machines", "dbojax.which_"
_ON_DEMAND += "dbojax.bench.sources_command", "dbojax.bench.example_texts"


class _Importer(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Import a module under its old path."""

    def find_spec(
        self, fullname: str, path: Any, target: Any = None
    ) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that ``python -m`` runs."""
        spec: Any = importlib.util.find_spec(MOVED[fullname])
        return spec.loader.get_code(spec.name)


def install() -> None:
    """Make the old paths importable.

    Most are entered at once. An import of ``dbojax.run`` on demand would replace the
    function ``dbojax.run`` by the module.
    """
    sys.meta_path.append(_Importer())
    for old, new in MOVED.items():
        if not old.startswith(_ON_DEMAND):
            parent, _, name = old.rpartition(".")
            module = sys.modules[old] = importlib.import_module(new)
            vars(sys.modules[parent]).setdefault(name, module)
