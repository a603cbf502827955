"""Restore a state that another serializer has read."""

import jax

from dbojax._checkpoint import loading, trees
from dbojax._checkpoint._earlier import personal_states, plus_states, tuples
from dbojax._checkpoint._forms import Forms, as_saved, path_of
from dbojax._checkpoint.manifest import Entry, Part
from dbojax._helpers import _check
from dbojax.base import Tree


def migrate(saved: Tree, like: Tree) -> Tree:
    """Convert a state that Orbax, flax, equinox or pickle has read to today's form.

    This is :func:`restore` for a tree in memory. It drops the fields that our states
    have lost since an earlier version, and takes new fields from ``like``. It also
    converts a server's state, as in EF-SOBA+ and CD-Adam+, between whole arrays and the
    chunks of the workers. A state of ``personal`` with gradient tracking becomes one
    for ``allreduce``, at the nodes' mean x. A state of C²DFB+ that has no velocities
    stays without them, and so continues without momentum. All other leaves must match
    in path, shape and dtype.

    With several processes, all of them call this. Within one process, a state has the
    same shapes on any number of devices. The exception is compressed gossip, which
    stores the neighbors' values only on a mesh. If you saved it on a mesh, restore it
    on one.

    These saved data need a conversion:

    - EF-SOBA+ and CD-Adam+, if saved by several processes, with ``chunks=True``, or on
      a mesh by dbojax 0.6. The server's arrays then have a row for each worker, as in a
      template on a mesh with ``chunks=True``.
    - EF-SOBA+ and C²DFB+ of dbojax 0.5 or earlier, whose step-size rule has other
      fields.
    - ``local_updates``, optimizers with memories under ``pmap``, and gradient tracking
      in half precision, of dbojax 0.14 or earlier.
    - C²DFB+ of dbojax 0.11 or earlier, on a graph on which it now uses momentum.
    - ``Metrics`` and ``Progress`` of dbojax 0.6 or earlier, which lack later fields.
    - ``personal(hyper=...)`` over a server ``channel``, of dbojax 0.14 or earlier. It
      used gradient tracking, which is biased there. To continue it unchanged, pass
      ``upper_rule=dbo.strategies.gradient_tracking``.

    A flat list of arrays must be from dbojax 0.5 or later. Load an older file with its
    own version, and write it with :func:`save`.

    Args:
        saved: the tree, read without a template. Dictionaries and lists may stand for
            any container. A flat list of arrays, as in a file of equinox, is matched
            by position.
        like: the tree before the first step, with arrays. The result has its placement.

    Returns:
        A tree like ``like``.

    Raises:
        ValueError: if ``saved`` does not fit ``like``.

    Examples:
        >>> like = optax.scale_by_adam().init(jnp.zeros(2))
        >>> saved = {"count": 5, "mu": jnp.ones(2), "nu": jnp.ones(2)}
        >>> state = dbo.migrate(saved, like)
        >>> int(state.count), state.mu.tolist()
        (5, [1.0, 1.0])

        These functions read a file without a template:

        >>> import numpy as np, orbax.checkpoint as ocp
        >>> from flax import serialization
        >>> def read_flax(path):
        ...     return serialization.msgpack_restore(path.read_bytes())
        >>> def read_orbax(path):  # as NumPy arrays, without the writer's devices
        ...     reader = ocp.PyTreeCheckpointer()
        ...     tree = reader.metadata(path).item_metadata.tree
        ...     types = jax.tree.map(lambda _: ocp.RestoreArgs(np.ndarray), tree)
        ...     return reader.restore(path, restore_args=types)
        >>> def read_equinox(path):  # it holds the arrays in order, without their paths
        ...     arrays = []
        ...     with open(path, "rb") as file:
        ...         while file.peek(1):
        ...             arrays.append(jnp.load(file))
        ...     return arrays
    """
    leaves = trees.named(like)
    abstract = any(isinstance(leaf, jax.ShapeDtypeStruct) for _, leaf in leaves)
    _check.that(not abstract, "`like` must hold arrays, not only their shapes.")
    _check.that(
        not isinstance(saved, bytes) or isinstance(like, bytes),
        "`saved` must be a tree, got bytes. Read a file of flax with "
        "`flax.serialization.msgpack_restore` first.",
    )
    manifest, arrays = trees.snapshot(saved, 0)
    found = [str(leaf.name) for leaf in manifest.leaves]
    ours = {path_of(name): name for name, _ in leaves}
    paths = list(map(path_of, found))
    is_flat = isinstance(saved, list) and jax.tree_util.all_leaves(saved)
    if is_flat and not ours.keys() >= set(paths):
        paths = _by_position(like, len(found))
    names = {
        old: ours.get(path, f".{path[:-1]}".replace("/", "."))
        for old, path in zip(found, paths, strict=True)
    }
    manifest = manifest._replace(
        leaves=tuple(a._replace(name=names[str(a.name)]) for a in manifest.leaves),
        values={names[old]: value for old, value in manifest.values.items()},
    )
    part = Part(manifest, lambda positions: [arrays[i] for i in positions])
    loaded = loading.load("`saved`", [Entry("save", 0, (), "", lambda: part)], like)
    assert loaded is not None
    return loaded[1]


def _by_position(like: Tree, count: int) -> list[str]:
    """Return the paths of so many arrays that were saved without them."""
    today, plain = (
        [path_of(n) for n, a in trees.named(tree) if isinstance(a, trees.NUMERIC)]
        for tree in (like, as_saved(like, ()))
    )
    states = Forms(like).states
    layouts = (
        today,
        plain,
        plus_states.with_restarts(states, plain),
        personal_states.with_trackers(states, today),
    )
    for lacking in tuples.lacking(states):
        for paths in layouts:
            kept = [path for path in paths if not path.startswith(lacking)]
            if len(kept) == count:
                return kept
    raise ValueError(f"`saved` holds {count} arrays, but `like` has {len(today)}.")
