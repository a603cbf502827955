"""Frozen parameters beside a transform with a server, whose gradients have rows."""

import inspect
from typing import Any

import jax
import optax

from dbojax._helpers import _check, _warnings
from dbojax._tracing import rules
from dbojax.base import Tree


def check_other_groups(updates: Tree, params: Tree) -> None:
    """Raise if an enclosing ``optax.partition`` gives frozen leaves a worker axis.

    optax hides the other groups behind ``MaskedNode``, and never compares their updates
    with the parameters. So only the variables of its call can tell.
    """

    def is_hidden(node: Any) -> bool:
        return isinstance(node, optax.MaskedNode)

    if not any(map(is_hidden, jax.tree.leaves(updates, is_hidden))):
        return
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_code.co_qualname == "partition.<locals>.update_fn":
            _check.that(
                not _keeps_rows(frame.f_locals, updates, params),
                "`optax.selective_transform` or `set_to_zero` beside this optimizer "
                "would give each frozen parameter a worker axis. Freeze them with "
                "`dbo.optim.frozen()` in `optax.partition`, or put "
                "`selective_transform` inside `cd_adam_plus`.",
            )


def _keeps_rows(call: Any, updates: Tree, params: Tree) -> bool:
    """Return whether a group of a partition returns constants with a worker axis."""
    with _warnings.optional_check():  # a user's transform may need its own leaves
        for group in set(jax.tree.leaves(call["labels"])):
            state = call["state"].inner_states[group].inner_state
            if isinstance(state, optax.EmptyState):
                update = call["transforms"][group].update
                out, _ = jax.eval_shape(update, updates, state, params)
                is_constant = not rules.reads(update, updates, state, params)
                if is_constant and _shapes(out) == _shapes(updates):
                    return True
    return False


def _shapes(tree: Tree) -> list[tuple[int, ...]]:
    return [leaf.shape for leaf in jax.tree.leaves(tree)]
