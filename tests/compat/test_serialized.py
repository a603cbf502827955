"""States of 6792300e (v0_5) to 902eaf66 (v0_15) open from all serializers, and resume.

Every file is opened. Of the checkpoints with one layout, only the first is resumed.
"""

import doctest
import functools
import itertools
import json
import pickle
import tarfile
from pathlib import Path

import chex
import equinox as eqx
import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import serialization

import dbojax as dbo
from tests.compat import serialized
from tests.compat.serialized import LAST, SHIFTS, arrays, as_nnx, four
from tests.compat.test_stored_data import assert_agrees
from tests.compat.test_systems import without_restarts

DATA, RELEASES = Path(__file__).parent, ("v0_5", "v0_6", "v0_7")
LATER = "v0_8", "v0_9", "v0_10", "v0_11", "v0_12", "v0_13", "v0_14", "v0_15"


def unpack(release, name, directory):
    with tarfile.open(DATA / release / f"{name}.tar.xz") as archive:
        archive.extractall(directory)
    return directory


@pytest.fixture(scope="module")
def top(tmp_path_factory):
    top = tmp_path_factory.mktemp("serialized")
    for release in *RELEASES, *LATER:
        unpack(release, "serialized", top / release)
    return top


def layout_of(directory):
    """Return the format of a checkpoint, and the names and types of its leaves."""
    [file] = directory.glob("run/**/manifest.json")
    manifest = json.loads(file.read_bytes())
    return str((manifest["format"], manifest["leaves"]))


@functools.cache
def recipes():
    """Return the functions that the docstring of `migrate` defines."""
    names = {"jax": jax, "jnp": jax.numpy}
    for example in doctest.DocTestParser().get_examples(dbo.migrate.__doc__):
        if example.source.startswith(("import ", "from ", "def ")):
            exec(example.source, names)
    return names


@functools.cache
def start(name, place):
    mesh = None if place == "one" else four()
    options = {"chunks": True} if place == "chunks" else {}
    step, state = serialized.start(name, mesh, **options)
    return jax.jit(step), state, mesh


def read(directory):
    """Yield the tree in each serializer's file, without a template."""
    for file in "flax", "orbax", "equinox.eqx":
        yield recipes()[f"read_{Path(file).stem}"](directory / file)
    yield pickle.loads((directory / "pickle").read_bytes())


def migrated(directory, like):
    yield from (dbo.migrate(saved, like) for saved in read(directory))
    _, plain = dbo.restore(directory / "dict", serialization.to_state_dict(like))
    yield serialization.from_state_dict(like, plain)


def unchanged(directory, like):
    # Before 0.15, a pickle of CD-Adam+ needs `dbo.migrate`; see `test_optimizers.py`.
    if directory.parent.name != "cd_adam_plus" or "v0_15" in directory.parts:
        yield pickle.loads((directory / "pickle").read_bytes())
    yield serialization.from_bytes(like, (directory / "flax").read_bytes())
    yield ocp.StandardCheckpointer().restore(directory / "orbax", like)
    yield eqx.tree_deserialise_leaves(directory / "equinox.eqx", like)


def assert_equal(*trees):
    chex.assert_trees_all_equal(*jax.device_get(trees), strict=True)


def assert_goes_on(half, last, history, given=None):
    """Check that x has moved, and that the loss is below its start.

    It may rise only if that of a whole run with the ``given`` arguments does, as while
    y approaches its solution. Both must then end alike.
    """
    assert not any(
        np.array_equal(x, old) for x in last.values() for old in half.values()
    )
    if "upper" in history and not history["upper"][-1] < history["upper"][0]:
        assert given, "The loss has risen."
        _, whole = serialized.solve(*given)
        assert whole["upper"][-1] > whole["upper"][0]
        assert history["upper"][-1] == pytest.approx(whole["upper"][-1], rel=0.03)


@pytest.mark.parametrize(
    ("name", "place"),
    [(name, place) for name in serialized.NAMES for place in ("one", "mesh")]
    + [(name, "chunks") for name in serialized.NAMES[:2]]
    + serialized.VARIANTS,
)
def test_all_files_give_one_state_and_it_resumes(name, place, top, resume):
    _, like, _ = given = start(name, place)
    layouts = set()
    # Gossip keeps copies of the neighbors' values only on a mesh.
    is_variant = name not in serialized.NAMES
    places = [place] if name == "c2dfb_plus" or is_variant else ["one", "mesh"]
    releases = RELEASES[2:] if is_variant else RELEASES
    for release, written in itertools.product(releases, places):
        directory = top / release / name / written
        half, _ = pickle.loads((directory / "arrays").read_bytes())
        done, state = dbo.restore(directory / "run", like)
        assert done == LAST
        chex.assert_trees_all_equal_shapes_and_dtypes(state, like)
        found = arrays(state)
        for path, leaf in without_restarts(half).items():
            whole = leaf.sum(0) if leaf.ndim > found[path].ndim else leaf
            assert (found[path] == whole).all(), path
        assert_equal(state, *migrated(directory, like))

        has_rows = (release, written) == ("v0_6", "mesh") and name != "c2dfb_plus"
        has_restarts = release == "v0_5" and name != "cd_adam_plus"
        has_grown = name == "control_variates"  # by the fields that count exchanges
        if has_rows == (place == "chunks") and not (has_restarts or has_grown):
            assert_equal(state, *unchanged(directory, like))
        if name == "cd_adam_plus":
            read, own = recipes()["read_orbax"](directory / "orbax_nnx"), as_nnx(like)
            _, restored = dbo.restore(directory / "nnx", own)
            assert_equal(as_nnx(state), restored, dbo.migrate(read, own))

        if (layout := layout_of(directory)) in layouts:
            continue
        layouts.add(layout)
        assert_goes_on(half, *resume(directory, *given), given)


@pytest.mark.parametrize(
    ("name", "place"),
    [
        *serialized.COMPOSED,
        *serialized.VARIANTS,
        *itertools.product(serialized.NAMES, ["one", "mesh"]),
    ],
)
def test_later_states_open_unchanged_and_resume(name, place, top, resume):
    _, like, _ = given = start(name, place)
    layouts = set(map(layout_of, top.glob(f"v0_7/{name}/{place}")))  # resumed above
    for release in LATER:
        directory = top / release / name / place
        half, _ = pickle.loads((directory / "arrays").read_bytes())
        _, state = dbo.restore(directory / "run", like)
        found = arrays(state)
        if name == "control_variates":  # whose state has gained fields since
            found = {path: found[path] for path in half}
        else:
            assert_equal(state, *unchanged(directory, like))
        assert_equal(found, half)
        assert_equal(state, *migrated(directory, like))
        if (layout := layout_of(directory)) not in layouts:
            layouts.add(layout)
            assert_goes_on(half, *resume(directory, *given), given)


@pytest.mark.parametrize("name", ["ef_soba_plus+lower_step", serialized.BOTH[1]])
def test_a_state_keeps_its_measured_penalty(name, top):
    step, _, _ = start(name, "one")
    for release in "v0_8", "v0_9", "v0_14", "v0_15":
        saved = pickle.loads((top / release / name / "one/pickle").read_bytes())
        ratios = [
            state.memory.rule.monitor.curvatures.y
            if "ef_soba" in name
            else state.memory.monitor.curvatures.y
            for state in (saved, step(jax.random.key(0), saved, SHIFTS)[0])
        ]
        assert ratios[0] == ratios[1] != 0


def test_memories_of_d_y_serve_the_link_that_sends_its_gap_to_d_z(top):
    name = "ef_soba_plus+lower_step"
    saved = pickle.loads((top / "v0_14" / name / "one/pickle").read_bytes())
    links, step = saved.strategies, jax.jit(serialized.start(name, steps=300)[0])
    converted = links | {"y": optax.tree.sub(links["y"], links["z"])}
    ends = [saved, saved._replace(strategies=converted)]
    for key in jax.random.split(jax.random.key(0), 300 - LAST):
        ends = [step(key, state, SHIFTS)[0] for state in ends]
    apart, moved = (
        optax.tree.norm(optax.tree.sub(ends[0][:3], other[:3]))
        for other in (ends[1], saved)
    )
    assert apart < 0.02 * moved


def test_a_state_without_a_measured_penalty_measures_it_when_it_resumes(top):
    name = "ef_soba_plus+lower_step"
    saved = pickle.loads((top / "v0_7" / name / "one/pickle").read_bytes())
    new, _ = start(name, "one")[0](jax.random.key(0), saved, SHIFTS)
    before, after = (s.memory.rule.monitor.curvatures.y for s in (saved, new))
    assert before == 0 < abs(after) < 0.1  # f and g are about equally smooth
    chex.assert_tree_all_finite(new[:3])


def test_cd_adam_plus_resumes_in_a_users_shard_map(top):
    _, like, mesh = start("cd_adam_plus", "mesh")
    tx = serialized.optimizer(mesh=mesh)
    specs = jax.P(), dbo.optim.specs(tx, like[0])
    like = jax.device_put(
        like, jax.tree.map(lambda s: jax.NamedSharding(mesh, s), specs)
    )

    @jax.jit
    @jax.shard_map(
        mesh=mesh, in_specs=(specs, jax.P("nodes")), out_specs=specs, check_vma=False
    )
    def step(state, shifts):
        gradient = jax.grad(serialized.loss)(state[0], shifts[0])
        updates, kept = tx.update(gradient, state[1], state[0])
        return optax.apply_updates(state[0], updates), kept

    for release, read in ("v0_5", unchanged), ("v0_6", migrated), ("v0_7", unchanged):
        directory = top / release / "cd_adam_plus/mesh"
        _, restored = dbo.restore(directory / "run", like)
        wanted = jax.block_until_ready(step(restored, SHIFTS))
        assert not np.allclose(wanted[0]["bias"], restored[0]["bias"])
        for state in read(directory, like):
            assert_agrees(jax.block_until_ready(step(state, SHIFTS)), wanted)
