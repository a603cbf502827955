"""The example of fine-tuning, on a tiny BERT that transformers saves."""

import gzip
import json
import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
import safetensors.numpy

from examples.fine_tuning import encoder, sites, split

WORDS = [
    "[PAD]",
    "[UNK]",
    "[CLS]",
    "[SEP]",
    "[MASK]",
    "##s",
    ",",
    *"abcdefghijklmnopqrst",
]


@pytest.fixture
def saved(tmp_path):
    torch, transformers = map(pytest.importorskip, ("torch", "transformers"))
    sizes = {"hidden_size": 32, "num_attention_heads": 4, "intermediate_size": 24}
    config = transformers.BertConfig(
        vocab_size=len(WORDS), num_hidden_layers=1, initializer_range=0.2, **sizes
    )
    torch.manual_seed(0)
    model = transformers.BertModel(config).eval()
    for weight in model.parameters():  # biases start at zero
        weight.data += 0.05 * torch.randn_like(weight)
    model.save_pretrained(tmp_path / "bert")
    (tmp_path / "bert/vocab.txt").write_text("\n".join(WORDS) + "\n")
    return model, transformers.BertTokenizer.from_pretrained(tmp_path / "bert")


@pytest.mark.torch
@pytest.mark.release
@jax.numpy_rank_promotion("allow")
def test_tokens_and_features_equal_those_of_transformers(saved, tmp_path):
    (model, tokenizer), texts = (
        saved,
        ["A bs, zebra", "", "é c " * 9, "a [SEP] [PAD] b"],
    )
    options = {"max_length": 8, "truncation": True, "padding": "max_length"}
    given = tokenizer(texts, return_tensors="pt", **options)
    states = model(**given).last_hidden_state.detach().numpy()
    expected = states.mean(1, where=given["attention_mask"].numpy()[..., None] > 0)
    for _ in "from vocab.txt", "from tokenizer.json":
        ours = encoder.load(str(tmp_path / "bert"))
        tokens, adapters = (
            ours.tokens(texts, 8),
            ours.adapters(np.random.default_rng(0)),
        )
        assert tokens.tolist() == given["input_ids"].tolist()
        np.testing.assert_allclose(ours.features(adapters, tokens), expected, atol=1e-5)
        tokenizer.save_pretrained(tmp_path / "bert")


@pytest.mark.release
@pytest.mark.torch
@pytest.mark.usefixtures("saved")
def test_the_example_overrules_the_wrong_majority(tmp_path, monkeypatch):
    (tmp_path / "20newsgroups").mkdir()
    rows = "label\ttext\n" + "".join(f"{a}\t{a} {a} {a}\n" for a in WORDS[-20:]) * 50
    for part in "train", "test":
        (tmp_path / f"20newsgroups/{part}.tsv.gz").write_bytes(
            gzip.compress(rows.encode())
        )
    monkeypatch.setenv("DBOJAX_DATA", str(tmp_path))
    split.split(tmp_path / "sites")
    script = Path(split.__file__).with_name("train.py")
    flags = "sites", "--model=bert", "--steps=200", "--tokens=5"
    env = os.environ | {"XLA_FLAGS": "", "JAX_NUM_CPU_DEVICES": "1"}
    text = subprocess.check_output(
        [sys.executable, script, *flags], cwd=tmp_path, env=env
    )
    assert float(text.split(b"Test accuracy: ")[1].split(b"%")[0]) > 90
    [out] = (tmp_path / "sites").glob("bert-*")
    assert (out / "weights.png").read_bytes().startswith(b"\x89PNG")
    adapters = safetensors.numpy.load_file(out / "adapters.safetensors")
    assert [a.any() for a in adapters.values()] == [True] * 6


def test_a_missing_model_is_named(tmp_path):
    with pytest.raises(ValueError, match=r"has no `config\.json`"):
        encoder.load(str(tmp_path))
    with pytest.raises(ValueError, match="is no directory"):
        encoder.load(
            str(tmp_path / "missing")
        )  # no valid name, so nothing is requested


def without_layers(folder, config=(), tokenizer=()):
    """Write a BERT that only embeds, in two shards; return its directory."""
    rng, sizes = np.random.default_rng(0), {"hidden_size": 8, "num_hidden_layers": 0}
    tables = "word", "position", "token_type"
    shards = {
        "a": {f"embeddings.{n}_embeddings.weight": (32, 8) for n in tables},
        "b": {f"embeddings.LayerNorm.{n}": 8 for n in ("weight", "bias")},
    }
    folder.mkdir(exist_ok=True)
    for file, shapes in shards.items():
        arrays = {name: rng.standard_normal(s, "f4") for name, s in shapes.items()}
        encoder.save(arrays, folder / file)
    for name, content in {
        "config": {"hidden_act": "gelu"} | sizes | dict(config),
        "tokenizer_config": dict(tokenizer),
        "model.safetensors.index": {
            "weight_map": {n: f for f in shards for n in shards[f]}
        },
    }.items():
        (folder / f"{name}.json").write_text(json.dumps(content))
    (folder / "vocab.txt").write_text("\n".join([*WORDS, "é"]), "utf-8")
    return str(folder)


def test_other_berts_are_right_or_refused(tmp_path):
    for options, last in ({}, WORDS.index("e")), ({"strip_accents": False}, len(WORDS)):
        model = encoder.load(without_layers(tmp_path, tokenizer=options))
        assert model.tokens(["A [SEP] é"], 6).tolist() == [[2, 7, 3, last, 3, 0]]
    assert len(model.weights) == 5
    with pytest.raises(ValueError, match="is_decoder"):
        encoder.load(without_layers(tmp_path, {"is_decoder": True}))
    japanese = {"tokenizer_class": "BertJapaneseTokenizer"}
    with pytest.raises(ValueError, match="Japanese"):
        encoder.load(without_layers(tmp_path, tokenizer=japanese))
    (tmp_path / "model.safetensors.index.json").unlink()
    with pytest.raises(ValueError, match="save_pretrained"):
        encoder.load(str(tmp_path))


def test_arrays_by_columns_and_posts_with_headers(tmp_path):
    by_columns = np.arange(6.0).reshape(2, 3).T
    encoder.save({"a": by_columns}, tmp_path / "file")
    assert (safetensors.numpy.load_file(tmp_path / "file")["a"] == by_columns).all()
    post = "From: a\nSubject: Brakes\nOrganization: c\n\nThey squeak.\n\nWhy?"
    assert split.subject_and_body(post) == "Brakes\nThey squeak.\n\nWhy?"


def three_sites(folder):
    """Write unequal sites, of which the second lacks a class and trusted texts."""
    folder.mkdir()
    names = {"a": "sport", "b": "météo", "c": "-1"}
    for name, words, parts, times in (
        ("clinic 2.csv", "abc", sites.PARTS, 4),
        ("clinic 10.csv", "ab", sites.PARTS[1:], 9),
        ("lab.jsonl", "abc", sites.PARTS[:2], 1),
    ):
        rows = [
            (f"{a} {a}", names[a], b, "crowd" * (a == "a"))
            for a in words
            for b in parts
        ]
        lines = map(";".join, [map(str.title, sites.COLUMNS), *rows * times])
        if name == "lab.jsonl":
            lines = (json.dumps(sites.Row(*row)._asdict()) for row in rows)
        (folder / name).write_text("\n".join(lines), "utf-8-sig")


@pytest.mark.filterwarnings("ignore:.*idle")
def test_the_files_decide_the_sites_labels_and_sources(tmp_path):
    three_sites(folder := tmp_path / "sites")
    given = folder, lambda texts: np.ones((len(texts), 3), "i4"), None
    data = sites.load(*given)
    assert data.labels == ["-1", "météo", "sport"]
    assert data.sources == ["clinic 2", "clinic 10", "crowd", "lab"]
    mask = np.asarray(data.parts["train"].mask)
    assert (mask > 0).sum(1).tolist() == [12, 18, 3]
    np.testing.assert_allclose(mask[:, 0], np.array([12, 18, 3]) / 11)
    for content, cause in (
        ("text,class\na,b", "needs the column 'label', or `--label-column`"),
        ("text,label,part\na,,train", "line 2 needs one label"),
        ("text,label,part\na,b,dev", "has the part 'dev'"),
    ):
        (folder / "new.csv").write_text(content)
        with pytest.raises(ValueError, match=cause):
            sites.load(*given)


def loaded(folder, **layout):
    def tokens(texts):
        return np.ones((len(texts), 3), "i4")

    return sites.load(folder, tokens, None, sites.Layout(**layout))


@pytest.mark.filterwarnings("ignore:.*idle")
def test_files_and_test_texts_that_are_left_out_are_named(tmp_path, capsys):
    three_sites(folder := tmp_path / "sites")
    (folder / "bert-600-32-0.01/checkpoints-0").mkdir(parents=True)
    clean = loaded(folder)
    assert not capsys.readouterr().err
    (folder / "east.parquet").mkdir()
    for name in (others := ["south.csv.gz", "west.txt", "north", "~lab.csv"]):
        (folder / name).touch()
    with (folder / "clinic 2.csv").open("a") as file:
        file.write("\nd;-100;test;\ne;;test;")
    data, told = loaded(folder), capsys.readouterr().err
    assert (data.labels, data.digest) == (clean.labels, clean.digest)
    assert all(f"{name} is left out" in told for name in [*others, "east.parquet"])
    assert "2 test texts" in told
    assert "'-100'" in told
    (folder / "site0.json").touch()
    sites.name_others(folder)
    assert "lab.jsonl is left out" in capsys.readouterr().err


def test_a_file_with_other_columns_and_no_parts_is_split_by_the_seed(tmp_path):
    lines = [f"post {i},{'ab'[i < 20]}" for i in range(100)] * 2

    def read(lines, **more):
        (file := tmp_path / "a.csv").write_text("\n".join(["Post,source", *lines]))
        return sorted(sites.read(file, None, sites.Layout("post", "Source", **more)))

    rows = read(lines)
    assert rows == read(lines[::-1]) != read(lines, seed=1)
    assert len(set(rows)) == 100  # no text is in two parts
    sizes = [sum(a[1:3] == (b, c) for a in rows) for b in "ab" for c in sites.PARTS]
    assert sizes == [16, 128, 16, 4, 32, 4]
    assert {a[2:] for a in rows} == {("train", "a"), ("trusted", ""), ("test", "")}
    for name, cause in ("fold", "--part-column"), ("post", "twice"):
        with pytest.raises(ValueError, match=cause):
            read(lines, part_column=name)


@pytest.mark.torch
@pytest.mark.release
@pytest.mark.usefixtures("saved")
def test_a_cased_model_predicts_with_case_after_training_on_other_columns(tmp_path):
    predict = pytest.importorskip("examples.fine_tuning.predict").predict
    (tmp_path / "bert/vocab.txt").write_text("\n".join([*WORDS[:-1], "A"]))
    (tmp_path / "sites").mkdir()
    rows = "".join(f"{a} {a} {a} {i},{b}\n" for i in range(30) for a, b in ("a0", "A1"))
    (tmp_path / "sites/a.csv").write_text("post,kind\n" + rows)
    out = train(
        tmp_path, more=["--text-column=post", "--label-column=kind", "--seed=1"]
    )
    assert predict(out / "peft", ["a a a", "A A A"])[0] == ["0", "1"]


def train(folder, *launcher, more=()):
    script = Path(split.__file__).with_name("train.py")
    flags = "sites", "--model=bert", "--steps=100", "--tokens=5", "--rate=0.05"
    env = os.environ | {"JAX_NUM_CPU_DEVICES": "1"}
    command = sys.executable, *launcher, script, *flags, *more
    assert b"accuracy: 100.0%" in subprocess.check_output(command, cwd=folder, env=env)
    return next((folder / "sites").glob("bert-*"))


@pytest.mark.release
def test_five_unequal_sites_with_the_labels_minus_one_and_one(tmp_path):
    without_layers(tmp_path / "bert")
    (tmp_path / "sites").mkdir()
    for i in range(5):
        part = [["a", "b"] * (9 + i), [1, -1] * (9 + i)]
        site = {"trusted": part, "test": part, "train": [*part, [i] * len(part[0])]}
        (tmp_path / f"sites/site{i}.json").write_text(json.dumps(site))
    out = train(tmp_path)
    assert json.loads((out / "peft/head.json").read_text())["labels"] == ["-1", "1"]
    assert json.loads((out / "weights.json").read_text())["4"] != 1


@pytest.mark.torch
@pytest.mark.release
@jax.numpy_rank_promotion("allow")
@pytest.mark.parametrize("launcher", ["", "-m dbojax launch -n 3 --devices 1"])
def test_peft_gives_the_same_logits(launcher, saved, tmp_path):
    predict = pytest.importorskip("examples.fine_tuning.predict").predict
    three_sites(tmp_path / "sites")
    out, texts = (
        train(tmp_path, *launcher.split()),
        ["a a", "b b", "c c", "d", "a b " * 9],
    )
    labels, theirs = predict(out / "peft", texts)
    y = safetensors.numpy.load_file(out / "adapters.safetensors")
    model = encoder.load(str(tmp_path / "bert"))
    ours = model.features(y, model.tokens(texts, 5)) @ y["classifier.weight"].T
    np.testing.assert_allclose(ours + y["classifier.bias"], theirs, atol=1e-4)
    assert labels[:3] == ["sport", "météo", "-1"]
