"""Let ``pickle.load`` find the classes that stored data name.

A pickle names each class by its module. If you move a class that users store, add a
row. The old path then answers for classes, and for nothing else.
"""

import functools
import importlib
import sys
from collections.abc import Mapping
from importlib.machinery import ModuleSpec
from importlib.util import module_from_spec

_RETIRED = "_checkpoint._earlier.retired"
_SERVER = f"_systems.soba.server _systems.soba.update {_RETIRED}"
_RULE = f"_systems.step_sizes.upper _systems.step_sizes.automatic {_RETIRED}"
_META = "_applications.metagradients"
# The modules that pickles name, and those that hold their classes today, in order.
CORE = {
    "_applications.language.causal_lm": "models.causal_lm",
    "_applications.language.text_files": "data.text_files",
    "_applications.language.texts": "data.text_files",
    "_applications.sources.bench.recipes": "bench.sources.recipes",
    "_applications.sources.method": "_compose.sources",
    "_derivatives": "_joined._derivatives",
    "_helpers._derivatives": "_joined._derivatives",
    "_legacy.plus_pickles": _RETIRED,
    "_legacy.solve.curvature": _RETIRED,
    "_legacy.solve.report": _RETIRED,
    "_legacy.solve.step_search": _RETIRED,
    "algorithms._local_graph": "_systems.c2dfb.local_gossip",
    "algorithms._local_rounds": "_compose.local_rounds",
    "algorithms._local_server": "_systems.soba.local_server",
    "algorithms._local_steps": "_systems.soba.local",
    "algorithms._measurements": "_systems.step_sizes.measurements",
    "algorithms._metrics": "_compose.metrics",
    "algorithms._moves": f"_compose.moves {_RETIRED}",
    "algorithms._on_clients": "_compose.on_clients",
    "algorithms._plus.agreement": "_systems.c2dfb.agreement",
    "algorithms._plus.automatic": "_systems.step_sizes.automatic",
    "algorithms._plus.gossip": f"_systems.c2dfb.step {_RETIRED}",
    "algorithms._plus.gossip_nodes": "_systems.c2dfb.at_nodes",
    "algorithms._plus.gossip_state": "_systems.c2dfb.state",
    "algorithms._plus.links": "_systems.c2dfb.links",
    "algorithms._plus.local": "_systems.soba.local",
    "algorithms._plus.local_gossip": "_systems.c2dfb.local_gossip",
    "algorithms._plus.local_server": "_systems.soba.local_server",
    "algorithms._plus.measurements": "_systems.step_sizes.measurements",
    "algorithms._plus.optimistic": "_systems.soba.optimistic",
    "algorithms._plus.penalized": "_systems.step_sizes.penalized",
    "algorithms._plus.riders": "_systems.step_sizes.riders",
    "algorithms._plus.rule": "_systems.step_sizes.rule",
    "algorithms._plus.server": _SERVER,
    "algorithms._plus.update": "_systems.soba.update",
    "algorithms._plus.upper": _RULE,
    "algorithms._plus_graph": f"_systems.c2dfb.step {_RETIRED}",
    "algorithms._plus_server": _SERVER,
    "algorithms._plus_update": _SERVER,
    "algorithms._rule": _RULE,
    "algorithms._smoothness": "_compose.smoothness",
    "algorithms.adaptive": f"_compose.moves {_RETIRED}",
    "algorithms.compose": "_compose.compose _compose.on_clients",
    "algorithms.dsbo": "_baselines.dsbo",
    "algorithms.fg2u": "_systems.fg2u.published",
    "algorithms.settings": "_compose.settings",
    "algorithms.single_level": "_compose.single_level",
    "algorithms.sources": "_compose.sources",
    "algorithms.step_rule": "_compose.step_rule",
    "channels": "channels.gossip channels.server channels._codec",
    "channels.server": "channels._codec",
    "compressors.quantised": "compressors._codes",
    "data.epochs": f"{_META}.batches",
    "demos.images": "_applications.demos.images",
    "demos.language_model": "models.causal_lm",
    "federated._client_side": "_systems.rabo.client_side",
    "federated._clients": "_systems.rabo.clients",
    "federated._local_steps": "_systems.rabo.local_steps",
    "federated._messages": "_systems.rabo.messages",
    "federated._protocol": f"_systems.rabo.server_side {_RETIRED}",
    "federated._rescaling": "_systems.rabo.rescaling",
    "federated._server_side": "_systems.rabo.server_side",
    "federated._slots": "_systems.rabo.slots",
    "federated._stages": "_systems.rabo.stages",
    "federated.labels": f"_systems.rabo.labels {_RETIRED}",
    "federated.rounds": "_systems.rabo.rounds _systems.rabo.clients",
    "federated.rules": "_systems.rabo.rules",
    "federated.settings": "_systems.rabo.settings",
    "federated.submodels": "_systems.rabo.submodels",
    "hypergradients.online": _RETIRED,
    "metagradients.cost": f"{_META}.cost",
    "metagradients.federated": f"{_META}.federated",
    "metagradients.influence": f"{_META}.influence",
    "metagradients.mixture": f"{_META}.mixture",
    "metagradients.replay": f"{_META}.replay",
    "metagradients.training": f"{_META}.training",
    "optim._corrections": "channels._corrections",
    "optim._exchanges": "_transforms.exchanges",
    "optim._in_chunks": "_systems.cd_adam.in_chunks",
    "optim._plus": "_systems.cd_adam.served _transforms.strategy",
    "optim._protocol": "_rounds.replicas",
    "optim._round": "_rounds.replicas",
    "optim._served": "_systems.cd_adam.served",
    "optim._sides": "_transforms.sides",
    "optim._states": "_transforms.states",
    "optim._strategy": "_transforms.strategy",
    "optim._views": "_rounds.views",
    "optim._workers": "_transforms.workers",
    "optim.cd_adam": "_systems.cd_adam.published",
    "optim.communicate": "_transforms.communicate",
    "optim.local_updates": "_transforms.local_updates _transforms.workers",
    "optim.meter": "_transforms.meter",
    "optim.one_bit": "_baselines.one_bit",
    "optim.powersgd": "_baselines.powersgd",
    "oracles": f"oracles.variance_reduction {_RETIRED}",
    "run": "_runner.history _runner.divergence",
    "run.batches": "_runner.batches",
    "run.callbacks": "_runner.callbacks",
    "run.divergence": "_runner.divergence",
    "run.history": "_runner.history",
    "run.sweeps": "_runner.sweeps",
    "runner._chunks": "_runner._chunks",
    "runner._inputs": "_runner._inputs",
    "runner._resuming": "_runner._resuming",
    "runner._suspects": "_runner._suspects",
    "runner.batches": "_runner.batches",
    "runner.callbacks": "_runner.callbacks",
    "runner.divergence": "_runner.divergence",
    "runner.history": "_runner.history",
    "runner.loop": "_runner.loop",
    "runner.sweeps": "_runner.sweeps",
    "solve": f"data.padding {_RETIRED}",
    "solve.report": _RETIRED,
    "solve.search": _RETIRED,
    "solve.shards": f"data.padding {_RETIRED}",
    "solve.smoothness": _RETIRED,
    "solver": f"data.padding _solver._solution {_RETIRED}",
    "solver._early_stopping": "_solver._early_stopping",
    "solver._field": "_solver._field",
    "solver._lbfgs": "_solver._lbfgs",
    "solver._linear": "_solver._linear",
    "solver._lower": "_solver._lower",
    "solver._method": "_solver._method",
    "solver._newton": "_solver._newton",
    "solver._node": "_solver._node",
    "solver._opaque": "_solver._opaque",
    "solver._personal": "_solver._personal",
    "solver._questions": "_solver._questions _solver._node",
    "solver._run_method": "_solver._run_method",
    "solver._run_newton": "_solver._run_newton",
    "solver._search": "_solver._search",
    "solver._solution": "_solver._solution",
    "solver._status": "_solver._status",
    "solver._truth": "_solver._truth",
    "solver.curvature": _RETIRED,
    "solver.report": _RETIRED,
    "solver.step_search": _RETIRED,
    "strategies": (
        "_strategies.parts _strategies.wrappers _strategies.diffusion "
        "_strategies.tracking"
    ),
    "tasks.data": "data.datasets tasks.task",
    "training": f"{_META}.influence {_META}.batches",
    "training.cost": f"{_META}.cost",
    "training.data": f"{_META}.batches",
    "training.influence": f"{_META}.influence",
    "training.loop": f"{_META}.training",
    "training.mixture": f"{_META}.mixture",
    "training.owners": f"{_META}.federated",
    "training.replay": f"{_META}.replay",
    "which_images": "_applications.demos.images",
}
# `dbojax.bench` loads on demand, and then registers these.
BENCH = {
    "bench.examples": "bench._outcomes",
    "bench.methods": "bench._method",
    "bench.results": "bench._outcomes",
}


def register(table: Mapping[str, str]) -> None:
    """Enter the old paths into ``sys.modules``, where ``pickle`` looks first.

    Import the packages that still exist beforehand, or a stand-in would hide them.
    """
    for path, homes in table.items():
        name = "dbojax"
        for part in path.split("."):
            name += f".{part}"
            sys.modules.setdefault(name, module_from_spec(ModuleSpec(name, None)))
        find = functools.partial(_find, homes.split(), name)
        vars(sys.modules[name])["__getattr__"] = find


def _find(homes: list[str], path: str, name: str) -> type:
    for home in () if name.startswith("__") else homes:  # tools probe all modules
        found = vars(importlib.import_module(f"dbojax.{home}")).get(name)
        if isinstance(found, type):
            return found
    raise AttributeError(f"module {path!r} has no attribute {name!r}")
