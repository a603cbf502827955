"""The example of fine-tuning, on a tiny BERT that transformers saves."""

import gzip
import os
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
import safetensors.numpy

from examples.fine_tuning import encoder, split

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


@pytest.mark.slow
@jax.numpy_rank_promotion("allow")
def test_tokens_and_features_equal_those_of_transformers(saved, tmp_path):
    (model, tokenizer), texts = saved, ["A bs, zebra", "", "é c " * 9]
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


@pytest.mark.slow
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
