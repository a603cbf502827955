"""No row is lost or counted twice, and no test row is a training row."""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from PIL import Image

import dbojax as dbo
from dbojax import data
from dbojax.bench.registry import datasets
from dbojax.bench.registry.problems import Problems
from dbojax.data import _repeats


def frame(rng, rows, start=0):
    """Return a table whose feature `row` numbers its rows."""
    columns = {"row": start + np.arange(rows), "x": rng.normal(size=rows).round(4)}
    return pd.DataFrame(columns | {"y": rng.permutation(rows) % 2})


def written(path, tables):
    for name, table in tables.items():
        (file := path / name).parent.mkdir(exist_ok=True)
        (table.to_parquet if "parquet" in name else table.to_csv)(file, index=False)
    return path


def rows_of(samples):
    return np.asarray(samples.inputs)[np.asarray(samples.mask) > 0][:, 0].astype(int)


WHOLE = frame(np.random.default_rng(0), 600)
SITES = {"north.csv": WHOLE[:250], "south.csv": WHOLE[250:597], "tiny.csv": WHOLE[597:]}


@pytest.mark.parametrize(
    ("name", "rows"),
    [
        ("merged.csv", WHOLE),
        ("all.parquet", WHOLE.sample(frac=1, random_state=0)),
        ("east.csv", WHOLE[597:]),
        ("east.csv", WHOLE[:5]),
        ("test.csv", WHOLE[::10]),
        ("holdout.csv", WHOLE[:250]),
        ("east.csv", pd.concat([WHOLE[:20], WHOLE[20:60].assign(x=0.5)])),
    ],
)
def test_repeated_rows_are_refused_whatever_the_names_are(tmp_path, name, rows):
    written(tmp_path, SITES | {name: rows})
    with pytest.raises(ValueError, match=f"{name} repeats|rows of {name}"):
        data.read(tmp_path, label="y", clients="directory")


def shops(rng, count, days, label):
    """Return tables with one calendar, and labels that are drawn independently."""
    day = np.arange(days)
    draw = {
        "coin": lambda: rng.integers(2, size=days),
        "rare": lambda: 1 * (rng.random(days) < 0.02),
        "season": lambda: 1 * (day / days + rng.normal(0, 0.15, days) > 0.5),
        "sales": lambda: rng.poisson(2, days) * (day % 7 != 6),
    }[label]
    return [pd.DataFrame({"day": day, "y": draw()}) for _ in range(count)]


def compare(tables):
    """Check tables as files and as clients."""
    whole, sizes = pd.concat(tables), list(map(len, tables))
    dataset = data.Dataset(whole[["day"]].to_numpy(), whole.y.to_numpy(), 0, "")
    names = np.arange(len(tables)).astype(str)
    _repeats.check([dataset], [*zip(names, sizes, strict=True)], [names.repeat(sizes)])


@pytest.mark.parametrize("label", ["coin", "rare", "season", "sales"])
@pytest.mark.parametrize(("count", "days"), [(2, 365), (3, 200), (40, 30)])
def test_sites_may_share_a_calendar(count, days, label):
    for seed in range(3):
        compare(shops(np.random.default_rng(seed), count, days, label))


@pytest.mark.parametrize("label", ["coin", "season", "sales"])
@pytest.mark.parametrize("count", [2, 3, 40])
def test_a_shared_calendar_hides_no_copy(count, label):
    tables = shops(np.random.default_rng(0), count, 365, label)
    whole = pd.concat(tables, ignore_index=True)
    for extra in tables[-1], whole, tables[0][:200]:
        with pytest.raises(ValueError, match="repeats"):
            compare([*tables, extra])


@pytest.mark.parametrize("errors", [(0.01, 0.01), (0.01, 0.01, 0.3, 0.4)])
def test_careful_annotators_of_the_same_items_are_no_copies(errors):
    rng, truth = np.random.default_rng(0), np.arange(569) % 2
    labels = (truth ^ (rng.random(569) < rate) for rate in errors)
    tables = [pd.DataFrame({"day": range(569), "y": own}) for own in labels]
    compare(tables)
    with pytest.raises(ValueError, match="repeats"):
        compare([*tables, tables[0]])


def test_beside_test_data_only_their_rows_must_not_recur(tmp_path):
    tables = {f"{name}.csv": WHOLE[:200] for name in "abcdefghijklmnopqrst"}
    read = partial(data.read, tmp_path, label="y", clients="directory")
    written(tmp_path, tables | {"test.csv": WHOLE[200:]})
    assert len(read().train.labels) == 4000
    written(tmp_path, {"test.csv": WHOLE[150:250]})
    with pytest.raises(ValueError, match=r"50 of the 100 rows of test\.csv"):
        read()


def test_a_directory_as_test_data_is_refused(tmp_path):
    written(tmp_path, {"a/north.csv": WHOLE[:50], "b/north.csv": WHOLE[50:]})
    with pytest.raises(ValueError, match="`test` must be one file"):
        data.read(tmp_path / "a", test=tmp_path / "b", label="y", clients="directory")


def test_folds_are_refused_although_equal_features_have_other_labels():
    rng = np.random.default_rng(0)
    whole = pd.DataFrame({"day": rng.integers(2000, size=3000)})
    whole["y"] = rng.integers(2, size=3000)
    with pytest.raises(ValueError, match="repeats"):
        compare([whole[whole.index % 3 != k] for k in range(3)])


def test_many_small_clients_may_be_equal_by_chance(tmp_path):
    rng = np.random.default_rng(0)
    columns = {"x": 5, "y": 2, "site": 2000}
    table = pd.DataFrame({n: rng.integers(k, size=9000) for n, k in columns.items()})
    path = written(tmp_path, {"t.csv": table}) / "t.csv"
    assert len(data.read(path, label="y", clients="column:site").clients) == 9000


def test_five_folds_are_refused(tmp_path):
    for k in range(5):
        held = WHOLE.row % 5 == k
        written(
            tmp_path, {f"{k}/train.csv": WHOLE[~held], f"{k}/test.csv": WHOLE[held]}
        )
    with pytest.raises(ValueError, match="repeats"):
        data.read(tmp_path, label="y", clients="directory")


def test_test_data_that_are_training_data_are_refused_in_each_format(tmp_path):
    rows = WHOLE[:8]
    written(tmp_path, {"a.csv": rows, "b.parquet": rows.assign(id=range(8))})
    lines = "".join(f"{y} 1:{x}\n" for x, y in zip(rows.x, rows.y, strict=True))
    for name in "ab":
        (tmp_path / name).write_text(lines)
    x, y = rows[["x"]], rows.y
    np.savez(tmp_path / "a.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    for part, i in np.ndindex(2, 8):
        place = tmp_path / "images" / ("train", "test")[part] / str(i % 2)
        place.mkdir(parents=True, exist_ok=True)
        Image.new("L", (2, 2), i).save(place / f"{i}.png")
    for name, options in {
        "a.csv": {"label": "y", "test": tmp_path / "b.parquet"},
        "a": {"test": tmp_path / "b"},
        "a.npz": {},
        "images": {},
    }.items():
        with pytest.raises(ValueError, match="repeats 8 of the 8 rows"):
            data.load(tmp_path / name, **options)


@pytest.mark.parametrize("files", [2, 3, 30])
@pytest.mark.parametrize("kinds", [4, 30, 300, 3000])
def test_chance_duplicates_are_no_leak(files, kinds):
    for seed in range(10):
        rng = np.random.default_rng(seed)
        sizes = np.exp(rng.uniform(2, 7, files)).astype(int)
        shares = rng.dirichlet(np.full(kinds, rng.choice([0.3, 30])))
        rows = rng.choice(kinds, sizes.sum(), p=shares)
        dataset = data.Dataset(rows[:, None], rows % 2, 2, "")
        _repeats.check([dataset], [(str(i), m) for i, m in enumerate(sizes)])


@pytest.mark.parametrize("seed", range(40))
def test_each_row_ends_in_one_place_or_the_call_raises(tmp_path, seed):
    rng, tables, count = np.random.default_rng(seed), {}, 0
    form = rng.choice(["{}_{}.csv", "{}/{}.csv", "{1}/{0}.parquet"])
    parts = ["train", *rng.permutation(["val", "test", "holdout"])[: rng.integers(3)]]
    names = [
        form.format(site, p) for site in "abcd"[: rng.integers(2, 5)] for p in parts
    ]
    separate = len(parts) == 1 and rng.integers(2)
    for name in names + ["new.csv"] * separate:
        tables[name] = frame(rng, rng.integers(6, 30), count)
        count += len(tables[name])
    if leaks := seed % 3 == 0:
        sources = rng.permutation([*tables])[: rng.integers(1, 4)]
        part = rng.choice(sorted({*parts} - {"val"}))
        if separate or {"test", "holdout"} & {*parts}:  # only their rows can leak
            sources = [*tables][-1:] if separate else [*tables]
        tables[form.format("e", part)] = pd.concat(map(tables.get, sources))
    test = tmp_path / "new.csv" if separate else None
    read = partial(data.read, written(tmp_path, tables), label="y", test=test)
    if leaks:
        with pytest.raises(ValueError, match="repeats"):
            read(clients="directory")
        return
    found = read(clients="directory")
    stored = np.array_split(rng.permutation(len(found.clients)), 2)
    options = [
        {"clients": found.clients},
        {"partition": data.split_evenly},
        {"partition": partial(data.split_by_label, h=0.8)},
        {"partition": partial(data.split_dirichlet, alpha=0.3)},
        {"partition": lambda labels, n, rng: stored},
    ][seed % 5]
    options["fractions"] = [(0.4, 0.4, 0.2), (0.6, 0.2, 0.2)][rng.integers(2)]
    shards = data.distribute(found.train, 2, test=found.test, scaled=False, **options)
    assert sorted(np.concatenate([*map(rows_of, shards[:3])])) == list(range(count))


def test_a_stored_partition_is_kept():
    labels = np.arange(200) % 10
    stored = [np.flatnonzero(labels // 2 == client) for client in range(5)]
    dataset = data.Dataset(np.arange(200)[:, None], labels, 10, "")
    shards = data.distribute(dataset, 5, lambda labels, n, rng: stored, scaled=False)
    for level in shards[:2]:
        for node, rows in enumerate(stored):
            own = rows_of(jax.tree.map(lambda leaf, node=node: leaf[node], level))
            assert len(own) == 16
            assert set(own) <= set(rows)


NUMBERS = data.Dataset(np.arange(40)[:, None], np.arange(40) % 2, 2, "")
HALVES = [np.arange(20), np.arange(20, 40)]


@pytest.mark.parametrize(
    ("stored", "fractions", "message"),
    [
        ([], (0.4, 0.4, 0.2), "`partition` gives no node"),
        ([[], []], (0.4, 0.4, 0.2), "`partition` gives no node"),
        ([a + 1 for a in HALVES], (0.4, 0.4, 0.2), "`partition` .* from 0 to 39"),
        ([a * 1.0 for a in HALVES], (0.4, 0.4, 0.2), "`partition` .* integers"),
        (dict(enumerate(HALVES)), (0.4, 0.4, 0.2), "`partition` must return a list"),
        (HALVES, (0.8, 0, 0.2), "`fractions` .* first two must be positive"),
        (HALVES, (0.8, 0.2), "`fractions` needs three"),
    ],
)
def test_a_faulty_partition_is_named(stored, fractions, message):
    with pytest.raises(ValueError, match=message):
        data.distribute(NUMBERS, 2, lambda labels, n, rng: stored, fractions)


@pytest.mark.parametrize(
    "options", [{"clients": np.arange(40) // 9}, {"test": NUMBERS}]
)
def test_two_fractions_are_too_few(options):
    with pytest.raises(ValueError, match=r"`fractions` .* each of the 3 parts"):
        data.distribute(NUMBERS, fractions=(0.8, 0.2), **options)


def test_a_partition_may_leave_out_rows_and_nodes_and_may_overlap():
    stored, fractions = [list(range(20)), [], list(range(10, 30))], (0.5, 0.5, 0)
    shards = data.distribute(
        NUMBERS, 3, lambda labels, n, rng: stored, fractions, scaled=False
    )
    train, validation = map(rows_of, shards[:2])
    assert sorted([*train, *validation]) == sorted(stored[0] + stored[2])
    assert not set(train) & set(validation)


@pytest.mark.parametrize(
    ("task", "fractions", "sizes"),
    [
        ("coefficients", (0.4, 0.4, 0.2), [250, 250]),
        ("classification", (0.7, 0.1, 0.2), [450, 50]),
    ],
)
def test_python_and_the_command_split_alike(task, fractions, sizes):
    train, test = (
        data.Dataset(rows[:, None], rows % 2, 2, "")
        for rows in (np.arange(500), np.arange(500, 600))
    )
    shards = data.distribute(train, 2, fractions=fractions, test=test, scaled=False)
    experiment = dbo.bench.Experiment(
        task=task, data=(train, test), nodes=2, partition="iid", jobs=1
    )
    levels = Problems(experiment).split(0)[:2]
    assert list(map(len, levels)) == sizes
    for ours, theirs in zip(shards[:2], levels, strict=True):
        np.testing.assert_array_equal(rows_of(ours), theirs)


@pytest.mark.parametrize(
    ("name", "cells", "is_kept"),
    [
        ("patient_id", range(8), False),
        ("No.", [7, 6, 5, 4, None, None, 1, 0], False),
        ("id", [0, 1, 2, 3] * 2, False),  # each site counts from 0
        ("ward_id", [0, 1] * 4, True),
        ("body mass index", np.arange(8) + 20.5, True),
        ("age", range(8), True),
        ("patient_id", [0, 1, 2, 2, 4, 5, 6, 6], False),
        ("price index", [0, 1, 2, 2, 4, 5, 6, 6], True),
        ("ward_id", [0, 1, 2, 2] * 2, True),
        ("Unnamed: 0", range(8), False),
        ("NO", [31, 4, 112, 57, 9, 10, 86, 23], True),
        ("NO", [3, 1, 2, 4] * 2, False),
        ("Unnamed: 0.1", [0, 1] * 4, False),
    ],
)
def test_numeric_identifiers_are_dropped(tmp_path, name, cells, is_kept):
    table = WHOLE[["x", "y"]][:8].assign(site=[*"aaaabbbb"], **{name: cells})
    path = written(tmp_path, {"t.csv": table}) / "t.csv"
    found = data.read(path, label="y", clients="column:site")
    assert (name in found.feature_names) == is_kept
    assert (f"{name!r} (identifier)" in " ".join(found.notes)) != is_kept


NOTES = WHOLE[:60].assign(
    note=[
        f"seen with fever{y} only{i} twice{i // 2}" for i, y in enumerate(WHOLE.y[:60])
    ]
)


def test_a_word_of_one_row_is_no_feature(tmp_path):
    found = data.read(written(tmp_path, {"t.csv": NOTES}) / "t.csv", label="y")
    assert "note: twice0" in found.feature_names
    assert "only" not in " ".join(found.feature_names)


NAMES = NOTES.assign(patient=[f"Okafor{i % 20}, Anna" for i in range(60)])


def test_many_categories_are_numbered_in_reports(tmp_path):
    path = written(tmp_path, {"t.csv": NAMES.assign(ward=[*"ab"] * 30)}) / "t.csv"
    found = datasets.read(dbo.bench.Experiment(data=str(path), label="y"))
    assert "Okafor" not in found.report + " ".join(found.shown)
    assert {"patient: category 20", "ward=a"} < set(found.shown)
    assert "patient=Okafor0, Anna" in found.features


@pytest.mark.usefixtures("bench_on_one_device")
def test_reports_show_no_word_of_a_text(tmp_path):
    (tmp_path / "t.csv").write_text(NAMES.to_csv(index=False), "utf-16")
    options = {"nodes": 2, "steps": 5, "seeds": 1, "controls": "none", "jobs": 1}
    experiment = dbo.bench.Experiment(
        data=str(tmp_path / "t.csv"),
        label="y",
        encoding="utf-16",
        methods=["soba"],
        step_sizes={"soba": (1.0, 0.1)},
        **options,
    )
    dbo.bench.run(experiment, out=tmp_path / "out")
    files = {f.name: f.read_bytes() for f in (tmp_path / "out").glob("*.*")}
    assert b"note: word " in files["summary.md"]
    for word in b"fever", b"twice", b"Okafor":
        having = {name for name, content in files.items() if word in content}
        assert having == {"learned_x.csv", "models.npz"}
    assert dbo.bench.read(tmp_path / "out/experiment.toml")[0].encoding == "utf-16"


@pytest.mark.parametrize("sizes", [(10, 10), (10, 7), (7, 10)])
def test_queries_are_no_support_examples_under_transformations(key, sizes):
    inputs = jnp.broadcast_to(jnp.arange(10), (1, 3, 10))
    pool = data.Samples(inputs, jnp.arange(3)[None], jnp.ones((1, 3), bool))

    def drawn(pool, step):
        levels = (pool._replace(inputs=pool.inputs[:, :, :size]) for size in sizes)
        return data.episodes.sampler(dbo.Batch(*levels), 2, 3, 4)(key, step)

    episodes = jax.jit(jax.vmap(drawn, (None, 0)))(pool, np.arange(1000))
    examples = [np.asarray(level.inputs) for level in episodes]
    assert np.diff(np.sort(np.concatenate(examples, -1))).all()
    for own, size in zip(examples, sizes, strict=True):
        np.testing.assert_allclose(np.bincount(own.ravel()) / own.size, 1 / size, 0.12)


def test_a_sparse_minibatch_has_room_for_the_longest_rows_and_little_more():
    lengths = np.random.default_rng(0).geometric(0.1, 200)
    lengths[0] = 300
    dense = (np.arange(300) < lengths[:, None]) * np.arange(1.0, 201)[:, None]
    stacked = data.SparseRows.stack([scipy.sparse.csr_array(dense)])
    rows, longest = jax.tree.map(lambda a: a[0], stacked), np.argsort(-lengths)[:20]
    batch = jax.jit(data.SparseRows.take)(rows, longest)
    np.testing.assert_array_equal(batch.todense(), dense[longest])
    assert len(batch.values) < 1.05 * lengths[longest].sum()
