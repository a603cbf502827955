"""Choose the round of a method, for clients on separate hosts."""

from dbojax._helpers import _trees
from dbojax._helpers._traits import for_clients
from dbojax.base import Algorithm, RoundProtocol, Tree


def protocol(
    method: Algorithm,
    x: Tree,
    y: Tree,
    *,
    clients: int | None = None,
    views: bool = False,
) -> RoundProtocol:
    """Return the round of a method, for clients on separate hosts.

    With sub-models, the server sends each participant its part of the shared variables.
    The client answers with its compressed move. Personal variables never leave it.

    In the methods of ``dbo.algorithms``, a round is a step. The server sends the shared
    variables, and the client answers with its compressed directions. With a compressed
    downlink, and in ``fg2u``, each client instead updates a replica of the server's
    state. :class:`~dbojax.distributed.rounds.Server` says how it catches up after an
    absence.

    A client's first packet describes the method, so that a refusal can name what
    differs. Later packets carry only a hash of that description. A history's
    ``total_bytes`` counts no headers. After a client fails, the description is sent
    again.

    Args:
        method: :func:`rabo`, :func:`rafbo`, :func:`rafbo_plus`, :func:`simfbo`,
            :func:`shrofbo`, :func:`fedbio` or :func:`federated`. Or of
            ``dbo.algorithms``, with a server: ``soba``, its variants such as
            ``ef_soba_plus``, ``fg2u``, ``fg2u_plus``, ``personal``, ``single_loop``
            with ``allreduce``, and ``single_level`` with e.g. ``cd_adam_plus``.
        x: initial upper variable, without a node axis.
        y: initial lower variable, likewise. A client with a sub-model needs only the
            shapes of the shared variables, e.g. from ``jax.eval_shape``, and then never
            builds the whole model. A personal y needs its values, and may have its own
            shapes at each client.
        clients: number of clients, which the methods of ``dbo.algorithms`` need.
        views: for low participation. Each client works on its own approximate view of
            the shared variables, and downloads their change at two bits per entry,
            however long it was away. This replaces the method's downlink, and the
            server stores each view. Leaves of up to 64 entries travel exactly.

    Returns:
        A protocol whose ``model`` returns ``Variables(x, y, z)``, with the y of
        ``method.solution``. If y and z are personal, they are None there, and
        :func:`dbojax.distributed.rounds.solution` reads a client's own y.

    Raises:
        ValueError: if the method needs full-width messages: with ``keep=True``, or with
            a channel as its uplink. If ``init`` or ``step`` was wrapped or replaced. If
            ``views`` meets sub-models, ``fg2u`` or ``local_steps``.

    Examples:
        >>> f = lambda x, y, b: jnp.sum((y - b) ** 2) + jnp.sum(x**2)
        >>> method = dbo.federated.rabo(dbo.Problem(f, f), capacities=[1.0, 0.25],
        ...                             labels=("a", "b"), upper_step=0.1,
        ...                             lower_step=0.1)
        >>> p, key = protocol(method, jnp.ones(8), jnp.ones(4)), jax.random.key(0)
        >>> messages = p.send(key, p.init_server(), {0: False, 1: False})
        >>> [message.submodels["x"].shape for message in messages.values()]
        [(8,), (2,)]
    """
    x, y = (
        v if _trees.is_abstract(v) else _trees.floating(v, n)
        for v, n in ((x, "x"), (y, "y"))
    )
    functions = [getattr(method, name, None) for name in Algorithm._fields]
    if on_clients := for_clients("`method`", *functions).on_clients:
        return on_clients(x, y, clients, views)
    raise ValueError(
        "`method` must be `rabo`, `rafbo`, `simfbo`, `shrofbo`, `fedbio` or "
        "`federated` of `dbo.federated`, a method of the SOBA family with a "
        "server, `fg2u` with shared directions, `fg2u_plus`, or `personal` with a "
        "server and the default `upper_rule=dbo.strategies.allreduce`. For "
        "optimizers, use `dbo.optim.protocol`. Real clients run no step of your own, "
        "and so no traced count of `Traffic.times`."
    )
