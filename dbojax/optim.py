"""Optax transforms that communicate, and optimizers with compressed messages.

- :func:`communicate` exchanges the updates in a chain of optax transforms. With a
  strategy such as gradient tracking, it trains over a graph.
- :func:`local_updates` trains a copy of the parameters on each worker, and communicates
  every few steps.
- The other optimizers take one gradient per worker, ``(n, ...)``, and shared
  parameters. They ignore steps in which no gradient is finite.

``optax.tree.get(state, "traffic")`` returns the bytes of one exchange. In
``optax.inject_hyperparams``, name integers such as ``rank`` in ``static_args``.
"""

from dbojax._baselines.error_feedback import ef21_sgdm, ef_sgd
from dbojax._baselines.one_bit import one_bit_adam
from dbojax._baselines.powersgd import low_rank_updates, powersgd
from dbojax._systems.cd_adam.plus import cd_adam_plus
from dbojax._systems.cd_adam.published import cd_adam, scale_by_amsgrad
from dbojax._transforms.communicate import communicate, frozen, specs
from dbojax._transforms.local_updates import local_updates
from dbojax._transforms.meter import Sent, sent
from dbojax._transforms.per_node import per_node
from dbojax._transforms.protocol import protocol
from dbojax._transforms.workers import resize

__all__ = [
    "Sent",
    "cd_adam",
    "cd_adam_plus",
    "communicate",
    "ef21_sgdm",
    "ef_sgd",
    "frozen",
    "local_updates",
    "low_rank_updates",
    "one_bit_adam",
    "per_node",
    "powersgd",
    "protocol",
    "resize",
    "scale_by_amsgrad",
    "sent",
    "specs",
]
