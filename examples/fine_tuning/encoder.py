"""A BERT encoder in JAX on the weights of Hugging Face, with low-rank adapters."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import huggingface_hub
import jax
import jax.numpy as jnp
import numpy as np
import safetensors.flax
import tokenizers

Weights = dict[str, Any]  # arrays, by the names that `transformers` gives them
WORDS = "embeddings.word_embeddings.weight"
POSITIONS = "embeddings.position_embeddings.weight"
ADAPTER_SCALE = 2  # alpha / rank, in the terms of LoRA


class Encoder(NamedTuple):
    """A pretrained model; token 0 is its padding."""

    weights: Weights
    config: dict[str, Any]
    tokenizer: Any

    def tokens(self, texts: list[str], length: int) -> np.ndarray:
        """Return the first tokens of each text, ``(texts, length)``."""
        if not 2 < length <= (most := len(self.weights[POSITIONS])):
            raise ValueError(f"This model reads 3 to {most} tokens, not {length}.")
        rows = np.zeros((len(texts), length), np.int32)
        for row, text in zip(rows, texts, strict=True):
            *ids, end = self.tokenizer.encode(" ".join(text.split()[:length])).ids
            row[: len(ids) + 1] = [*ids[: length - 1], end]
        return rows

    def adapters(self, rng: np.random.Generator, rank: int = 8) -> Weights:
        """Return adapters of the queries and values, which change nothing yet."""
        width, made = self.config["hidden_size"], {}
        for layer in range(self.config["num_hidden_layers"]):
            for part in "query", "value":
                name = f"encoder.layer.{layer}.attention.self.{part}"
                down = rng.uniform(-1, 1, (rank, width)) / width**0.5
                made[f"{name}.lora_A.weight"] = np.float32(down)
                made[f"{name}.lora_B.weight"] = np.zeros((width, rank), np.float32)
        return made

    def features(self, trained: Weights, tokens: jax.Array) -> jax.Array:
        """Return the mean of each text's last hidden states.

        ``trained`` holds adapters, or weights that replace the pretrained ones.
        """
        w, config, real = self.weights | trained, self.config, tokens > 0

        def dense(name: str, h: jax.Array) -> jax.Array:
            out = h @ w[f"{name}.weight"].T + w[f"{name}.bias"]
            if (down := w.get(f"{name}.lora_A.weight")) is None:
                return out
            return out + ADAPTER_SCALE * (h @ down.T) @ w[f"{name}.lora_B.weight"].T

        def norm(name: str, h: jax.Array) -> jax.Array:
            h = jax.nn.standardize(h, epsilon=config.get("layer_norm_eps", 1e-12))
            return h * w[f"{name}.LayerNorm.weight"] + w[f"{name}.LayerNorm.bias"]

        def attention(name: str, h: jax.Array) -> jax.Array:
            shape = *tokens.shape, config["num_attention_heads"], -1
            parts = (dense(f"{name}.{part}", h) for part in ("query", "key", "value"))
            q, k, v = (part.reshape(shape) for part in parts)
            heads = jax.nn.dot_product_attention(q, k, v, mask=real[:, None, None])
            return heads.reshape(h.shape)

        h = jnp.asarray(w[WORDS])[tokens] + w[POSITIONS][: tokens.shape[1]]
        h = norm("embeddings", h + w["embeddings.token_type_embeddings.weight"][0])
        for layer in range(config["num_hidden_layers"]):
            name = f"encoder.layer.{layer}"
            heads = attention(f"{name}.attention.self", h)
            h += dense(f"{name}.attention.output.dense", heads)
            h = norm(f"{name}.attention.output", h)
            wide = dense(f"{name}.intermediate.dense", h)
            wide *= (1 + jax.lax.erf(wide * 0.5**0.5)) / 2  # GELU
            h = norm(f"{name}.output", h + dense(f"{name}.output.dense", wide))
        return jnp.mean(h, 1, where=real[..., None])


def load(model: str) -> Encoder:
    """Read a BERT model from a directory, or download it by its name."""
    config = json.loads(_file(model, "config.json").read_text("utf-8-sig"))
    kind = config.get("model_type", "bert"), config.get("hidden_act")
    kind += (config.get("position_embedding_type", "absolute"),)
    if kind != ("bert", "gelu", "absolute"):
        raise ValueError(f"{model} is no BERT with GELU and absolute positions: {kind}")
    weights = {}
    for name, a in safetensors.flax.load_file(
        _file(model, "model.safetensors")
    ).items():
        name = name.removeprefix("bert.")
        name = name.replace(".gamma", ".weight").replace(".beta", ".bias")
        if name.startswith(("embeddings", "encoder")) and "position_ids" not in name:
            weights[name] = a.astype(np.float32)
    return Encoder(weights, config, _tokenizer(model))


def _file(model: str, name: str) -> Path:
    if Path(model).is_dir():
        if not Path(model, name).is_file():
            raise ValueError(f"The directory {model} has no `{name}`.")
        return Path(model, name)
    try:
        return Path(huggingface_hub.hf_hub_download(model, name))
    except (OSError, ValueError) as error:
        raise ValueError(
            f"{model} is no directory, and Hugging Face gave no `{name}` for that name "
            f"({type(error).__name__}). Check the name and your connection."
        ) from error


def _tokenizer(model: str) -> Any:
    """Read `tokenizer.json`; older models have only their vocabulary."""
    try:
        file = _file(model, "tokenizer.json")
    except ValueError:
        spec = _word_pieces(_file(model, "vocab.txt").read_text("utf-8-sig"))
    else:
        spec = json.loads(file.read_text("utf-8-sig"))
    if (
        spec["model"].get("type", "WordPiece") != "WordPiece"
        or spec["model"]["vocab"].get("[PAD]") != 0
    ):
        raise ValueError(f"{model} needs WordPiece tokens, with [PAD] as the first.")
    spec |= {"truncation": None, "padding": None}
    made = tokenizers.Tokenizer.from_str(json.dumps(spec))
    return made.compile() if hasattr(made, "compile") else made  # since version 1.0


def _word_pieces(lines: str) -> dict[str, Any]:
    ids = {word: i for i, word in enumerate(lines.rstrip("\n").split("\n"))}
    ends = {"cls": ["[CLS]", ids["[CLS]"]], "sep": ["[SEP]", ids["[SEP]"]]}
    return {
        "version": "1.0",
        "normalizer": {
            "type": "BertNormalizer",
            "clean_text": True,
            "handle_chinese_chars": True,
            "strip_accents": None,
            "lowercase": "A" not in ids,
        },
        "pre_tokenizer": {"type": "BertPreTokenizer"},
        "post_processor": {"type": "BertProcessing", **ends},
        "model": {
            "type": "WordPiece",
            "unk_token": "[UNK]",
            "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100,
            "vocab": ids,
        },
    }
