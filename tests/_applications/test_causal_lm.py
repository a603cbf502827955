"""Pretrained language models: tokens, masks, and files that are refused."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from dbojax.data.texts import conversation, pair, whole
from dbojax.models import causal_lm
from tests.helpers.language_models import WORDS, llama

pytest.importorskip("safetensors")
pytest.importorskip("tokenizers")
BROADCASTING = jax.numpy_rank_promotion("allow")  # of biases


@BROADCASTING
def test_models_read_from_left_to_right(tmp_path):
    model = causal_lm.load(llama(tmp_path / "model"))
    start = model.adapters(jax.random.key(0))
    batch = model.encode(["Every spring, traders | travel to", "Kestrin"])
    assert batch["mask"].sum(1).tolist() == [2, 2]  # two words; a word and the end
    first = model.token_losses(start, batch)
    batch["tokens"][:, -1] = 3
    moved = jnp.abs(model.token_losses(start, batch) - first).max(0) > 0
    assert not moved[:-1].any()
    with pytest.warns(UserWarning, match=r"1 of 2 texts .* `length=6`"):
        cut = model.encode(["Every spring, traders travel", "Kestrin"], length=3)
    np.testing.assert_array_equal(cut["tokens"][:, :3], cut["tokens"])
    short = causal_lm.load(tmp_path / "model", dtype=jnp.bfloat16)
    assert short.weights["tokens"].dtype == jnp.bfloat16
    slopes = jax.grad(lambda params: short.losses(params, batch).sum())(start)
    exact = jax.grad(lambda params: model.losses(params, batch).sum())(start)
    for found, wanted in zip(*map(jax.tree.leaves, (slopes, exact)), strict=True):
        assert found.dtype == jnp.float32
        assert jnp.linalg.norm(found - wanted) <= 0.1 * jnp.linalg.norm(wanted)


@pytest.mark.release
@BROADCASTING
def test_pretrained_models_have_the_losses_of_their_own_library():
    """Numbers of transformers 5.27 with PyTorch, in float32."""
    text = (
        "The city grew quickly after the railway arrived. Merchants built warehouses "
    )
    text += "along the river."
    for name, loss in (
        ("distilbert/distilgpt2", 5.016245),
        ("HuggingFaceTB/SmolLM2-135M", 4.141426),
    ):
        model = causal_lm.load(name)
        start = model.adapters(jax.random.key(0))
        found = model.losses(start, model.encode([text]))
        np.testing.assert_allclose(found, loss, rtol=1e-4)


def edit(file, **changes):
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def counted(model, *texts):
    """The tokens of each text, those in the loss in brackets."""
    batch, names = model.encode(texts), ["<end>", "?", *WORDS]
    return [
        " ".join(f"[{names[t]}]" if m else names[t] for t, m in zip(*row, strict=True))
        for row in zip(batch["tokens"], batch["mask"], strict=True)
    ]


def test_the_loss_is_on_the_answers(tmp_path):
    model = causal_lm.load(llama(tmp_path))
    assert (
        counted(model, "buy | glass", pair("buy", "glass"))
        == ["<end> buy [glass] <end>"] * 2
    )
    assert counted(model, whole("buy | glass")) == ["<end> [buy] [?] [glass] [<end>]"]
    turns = [
        ("user", "buy"),
        ("assistant", "glass"),
        ("user", "to"),
        ("gpt", "the river,"),
    ]
    chat = conversation([{"role": role, "content": text} for role, text in turns])
    assert counted(model, chat) == ["<end> ? buy ? [glass] ? to ? [the] [river,] <end>"]
    with pytest.warns(UserWarning, match="1 of them lose their whole answer"):
        model.encode([chat], length=3)


def test_options_stored_in_the_tokenizer_do_not_change_the_tokens(tmp_path):
    end = {"SpecialToken": {"id": "<end>", "type_id": 0}}
    single = [end, {"Sequence": {"id": "A", "type_id": 0}}, end]
    edit(llama(tmp_path) / "config.json", bos_token_id=1, eos_token_id=[0, 5])
    edit(
        tmp_path / "tokenizer.json",
        truncation={
            "direction": "Right",
            "max_length": 1,
            "strategy": "LongestFirst",
            "stride": 0,
        },
        padding={
            "strategy": {"Fixed": 8},
            "direction": "Left",
            "pad_to_multiple_of": None,
            "pad_id": 0,
            "pad_type_id": 0,
            "pad_token": "<end>",
        },
        post_processor={
            "type": "TemplateProcessing",
            "single": single,
            "pair": [*single, {"Sequence": {"id": "B", "type_id": 1}}],
            "special_tokens": {
                "<end>": {"id": "<end>", "ids": [0], "tokens": ["<end>"]}
            },
        },
    )
    got = counted(causal_lm.load(tmp_path), "to buy | glass", "? to buy glass <end>")
    assert got == ["? to buy [glass] <end>", "? [to] [buy] [glass] [<end>]"]


@pytest.mark.parametrize(
    "change",
    [
        {"model_type": "qwen2"},
        {"hidden_act": "xielu"},
        {"rope_scaling": {"type": "linear", "factor": 2.0}},
        {"rope_parameters": {"rope_type": "llama3", "rope_theta": 5e5}},
        {"quantization_config": {"bits": 4}},
        {"architectures": ["LlamaForSequenceClassification"]},
        {"scale_attn_by_inverse_layer_idx": True},
        {"eos_token_id": None},
    ],
    ids=lambda change: next(iter(change)),
)
def test_refusals_come_before_the_weights_are_downloaded(change, tmp_path, monkeypatch):
    asked = []

    def download(name, allow_patterns):
        asked.extend(allow_patterns)
        return tmp_path

    monkeypatch.setattr("huggingface_hub.snapshot_download", download)
    edit(llama(tmp_path) / "config.json", **change)
    with pytest.raises(ValueError, match=r"not supported|Take one of"):
        causal_lm.load("some/model")
    assert asked
    assert all(name.endswith(".json") for name in asked)


@pytest.mark.parametrize(
    ("file", "content", "message"),
    [
        ("config.json", {"num_hidden_layers": 2}, r"lacks `layers\.1\."),
        ("config.json", {"tie_word_embeddings": False}, "lacks `lm_head"),
        ("model.safetensors", "version https://git-lfs", "pointer of Git LFS"),
        ("adapter_config.json", "{}", "PEFT adapter"),
        ("tokenizer.json", "{}", "no valid tokenizer"),
        (
            "model.safetensors.index.json",
            '{"weight_map": {"a": "b"}}',
            "lacks the files",
        ),
    ],
)
def test_incomplete_models_are_refused(file, content, message, tmp_path):
    llama(tmp_path)
    if "index" in file:
        (tmp_path / "model.safetensors").unlink()
    if isinstance(content, dict):
        edit(tmp_path / file, **content)
    else:
        (tmp_path / file).write_text(content)
    with pytest.raises(ValueError, match=message):
        causal_lm.load(tmp_path)
