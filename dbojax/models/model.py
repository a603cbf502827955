"""A flax model, linen or nnx, as parameters and a pure function."""

from collections.abc import Mapping
from typing import Any

import jax

from dbojax._helpers import _check
from dbojax.base import Tree
from dbojax.models import _parts
from dbojax.models._layers import Adapter, unchanged


class Model:
    """The parameters of a flax model, and its forward pass; see :func:`from_flax`.

    Attributes:
        params: the initial parameters, as nested dictionaries of arrays. Use them as x,
            as y, or as a part of either.
    """

    def __init__(self, adapter: Adapter, example: tuple[Tree, ...]):
        self.params: dict[str, Any] = adapter.params
        self._adapter, self._example = adapter, example

    def apply(self, params: Tree, *inputs: Tree, key: jax.Array | None = None) -> Tree:
        """Compute the model's outputs; a pure function for use in objectives.

        Args:
            params: like ``self.params``, or a sub-model of them. Each layer takes its
                width from its parameters, so a sub-model computes less. A tuple
                such as ``(x, y)`` holds the parts from :func:`split`.
            inputs: positional arguments of the module.
            key: seeds all streams of random numbers. Without it, dropout is off, as is
                a layer of your own whose ``deterministic`` is False, such as stochastic
                depth. That is an attribute or, in linen, an argument. It stays False in
                a layer that holds batch statistics, whose mode it may also select,
                unless that is an nnx layer with ``rngs`` of its own or in its call.
        """
        return self._adapter.run(self._whole(params), inputs, key, unchanged)

    def only(self, *names: str) -> Model:
        """Return the model with only the named parameters, e.g. adapters and a head.

        The others are frozen: they are no part of ``params``, so no method stores,
        differentiates or sends them. :meth:`merge` includes them. Name a shared
        parameter by its path in ``params``.

        Args:
            names: paths of layers or parameters as in :func:`split`, e.g. ``"*lora*"``.

        Examples:
            >>> model = from_flax(dbo.models.MLP((8,), classes=3), jnp.ones((1, 5)))
            >>> jax.tree.map(jnp.shape, model.only("*/bias").params)
            {'Dense_0': {'bias': (8,)}, 'head': {'bias': (3,)}}
        """
        _check.that(names, "`only` needs at least one name.")
        return Model(_parts.restricted(self._adapter, names), self._example)

    def labels(self) -> Tree:
        """Derive the sub-model labels of ``params``, for ``dbo.federated.rabo``.

        The units of dense, convolutional, embedding and ``RNN`` layers can be pruned,
        as can whole attention heads and whole groups of a group normalization. Layers
        that a residual connection adds share their units, as do the two directions of
        a bidirectional layer. The model's inputs and outputs are
        never pruned. Neither are units whose number is fixed, e.g. because the model
        concatenates or reshapes them, or adds positions. A warning names that last
        cause, and the parameters that are in the way if nothing can be pruned.

        ``rafbo_plus`` reads a group's name of the form ``layer:units`` as a statement
        that its kernels are (inputs, outputs). It reads the groups ``h0``, ``h1`` and
        so on of a leaf ``kernel`` in the same way.

        Units also stay whole if they feed a grouped convolution, a layer of your own,
        tied weights, batch normalization with stored statistics, ``nnx.LoRALinear``, or
        your own ``scan`` or ``remat``.

        Returns:
            A string for each parameter, as ``dbo.federated.layout`` takes them. A group
            of units is named after its first layer and its number of units.

        Examples:
            >>> model = from_flax(dbo.models.MLP((8,), classes=3), jnp.ones((1, 5)))
            >>> model.labels()["head"]
            {'bias': '_', 'kernel': 'Dense_0:8 _'}
        """
        return self._derive(cut_outputs=False)[0]

    def backbone_labels(self) -> tuple[Tree, str]:
        """Like :meth:`labels`, for a backbone whose output features may be pruned.

        Returns:
            The labels of ``params``, and the label of the last axis of the outputs.
        """
        return self._derive(cut_outputs=True)

    def merge(self, params: Tree, *inputs: Tree, statistics: Tree = None) -> Any:
        """Return trained parameters to flax: linen variables, or a new nnx module.

        Training keeps no running averages, so a model with batch normalization in
        training mode needs either ``inputs`` or ``statistics``. The vectors of spectral
        normalization need no data, but must lie in the collection ``batch_stats``.
        Other floating-point statistics that the model updates need ``statistics``.

        Args:
            params: as for :meth:`apply`.
            inputs: positional arguments of the module for one large batch of training
                data, without padding. The running averages become those to which flax
                converges on this batch without dropout, also in a shared layer.
            statistics: the collection ``batch_stats`` of linen, or the ``BatchStat``
                state of nnx.
        """
        from dbojax.models._statistics import converged

        params = self._whole(params)
        if statistics is None:
            statistics = converged(self._adapter, params, inputs, self._example)
        else:
            _check.that(not inputs, "Pass `inputs` or `statistics`, not both.")
        return self._adapter.merge(params, statistics)

    def _derive(self, cut_outputs: bool) -> tuple[Tree, str]:
        from dbojax.models._labels import derive

        return derive(self._adapter, self._example, cut_outputs)

    def _whole(self, params: Tree) -> Tree:
        if isinstance(params, tuple) and all(isinstance(a, Mapping) for a in params):
            params = _parts.joined(*params)
        got, wanted = jax.tree.structure(params), jax.tree.structure(self.params)
        if got != wanted:
            raise ValueError(
                f"`params` must have the structure of `model.params`, {wanted}, got "
                f"{got}. Pass the results of `dbo.models.split` as `(x, y)`."
            )
        return params


def from_flax(
    module: Any,
    *example: Tree,
    key: jax.Array | None = None,
    variables: Mapping[str, Any] | None = None,
    **kwargs: Any,
) -> Model:
    """Separate a flax model into parameters and a pure function of them.

    Only parameters are trained and sent. All other state is constant, and updates to it
    are discarded. So batch normalization in training mode uses the statistics of each
    batch, and :meth:`Model.merge` computes its running averages. In inference mode it
    uses the stored ones. Spectral normalization in training mode runs at least 30 power
    iterations in each call. Dropout is active only in calls of :meth:`Model.apply` with
    a ``key``. To train some of the parameters, e.g. adapters, call :meth:`Model.only`.

    Args:
        module: a ``flax.linen.Module`` or a ``flax.nnx.Module``; it is not modified.
        example: its positional arguments for one small batch.
        key: initializes a linen module; by default ``jax.random.key(0)``.
        variables: existing variables of a linen module, e.g. pretrained ones.
        kwargs: keyword arguments of each call of the module, e.g. ``train=True``.
            The ``key`` of :meth:`Model.apply` reseeds an ``nnx.Rngs`` among them.

    Examples:
        >>> from flax import nnx
        >>> inputs = jnp.ones((5, 3))
        >>> model = from_flax(nnx.Linear(3, 2, rngs=nnx.Rngs(0)), inputs)
        >>> jax.tree.map(jnp.shape, model.params)
        {'bias': (2,), 'kernel': (3, 2)}
        >>> model.apply(model.params, inputs).shape
        (5, 2)
    """
    linen = _check.require("flax.linen", "`dbo.models.from_flax`")
    _check.that(example, "`from_flax(module, inputs)` needs example inputs.")
    if isinstance(module, linen.Module):
        from dbojax.models import _linen

        key = jax.random.key(0) if key is None else key
        start = module.init(key, *example, **kwargs) if variables is None else variables
        return Model(_linen.adapter(module, start, kwargs), example)
    from dbojax.models import _nnx

    _check.that(
        key is None and variables is None,
        "`key` and `variables` are for linen. An nnx module holds its parameters.",
    )
    return Model(_nnx.adapter(module, kwargs), example)


def split(tree: Mapping[str, Any], *names: str) -> tuple[dict, dict]:
    """Divide one model's parameters, or their labels, between the two levels.

    Args:
        tree: ``model.params`` or ``model.labels()``.
        names: the layers or parameters that go to the second result. Each is a path
            such as ``"head"`` or ``"encoder/0/bias"``, in which ``*`` matches any
            characters, including ``/``.

    Returns:
        The other layers, and the named ones. :meth:`Model.apply` and
        :meth:`Model.merge` take them as ``(x, y)``. After a split by top-level names,
        ``x | y`` joins them, too.

    Examples:
        >>> split({"body": 1, "head": 2}, "head")
        ({'body': 1}, {'head': 2})
    """
    return _parts.partition(tree, names)
