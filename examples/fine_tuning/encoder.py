"""A BERT encoder in JAX on the weights of Hugging Face, with low-rank adapters."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import huggingface_hub
import jax
import jax.numpy as jnp
import numpy as np
import safetensors.flax
import safetensors.numpy
import tokenizers

Weights = dict[str, Any]  # arrays, by the names that `transformers` gives them
WORDS = "embeddings.word_embeddings.weight"
POSITIONS = "embeddings.position_embeddings.weight"
ADAPTER_SCALE = 2  # alpha / rank, in the terms of LoRA
RANK, ADAPTED = 8, ("query", "value")
SPECIAL = "[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]"
NORMALIZER = {  # its options in transformers, and in `tokenizer.json`
    "do_lower_case": "lowercase",
    "strip_accents": "strip_accents",
    "tokenize_chinese_chars": "handle_chinese_chars",
}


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

    def adapters(self, rng: np.random.Generator, rank: int = RANK) -> Weights:
        """Return adapters of the queries and values, which change nothing yet."""
        width, made = self.config["hidden_size"], {}
        for layer in range(self.config["num_hidden_layers"]):
            for part in ADAPTED:
                name = f"encoder.layer.{layer}.attention.self.{part}"
                down = rng.uniform(-1, 1, (rank, width)) / width**0.5
                made[f"{name}.lora_A.weight"] = np.float32(down)
                made[f"{name}.lora_B.weight"] = np.zeros((width, rank), np.float32)
        return made

    def features(self, trained: Weights, tokens: jax.Array) -> jax.Array:
        """Return the mean of each text's last hidden states.

        ``trained`` holds adapters, or weights that replace the pretrained ones.
        """
        w, config = self.weights | trained, self.config
        real = jax.lax.cummax(tokens, 1, reverse=True) > 0  # a text may hold "[PAD]"

        def dense(name: str, h: jax.Array) -> jax.Array:
            out = h @ w[f"{name}.weight"].T + w[f"{name}.bias"]
            if (down := w.get(f"{name}.lora_A.weight")) is None:
                return out
            return out + ADAPTER_SCALE * (h @ down.T) @ w[f"{name}.lora_B.weight"].T

        def norm(name: str, h: jax.Array) -> jax.Array:
            h = jax.nn.standardize(h, epsilon=config.get("layer_norm_eps", 1e-12))
            return h * w[f"{name}.LayerNorm.weight"] + w[f"{name}.LayerNorm.bias"]

        def attention(name: str, h: jax.Array) -> jax.Array:
            # A sub-model has fewer heads, not smaller ones.
            size = config["hidden_size"] // config["num_attention_heads"]
            shape = *tokens.shape, -1, size
            parts = (dense(f"{name}.{part}", h) for part in ("query", "key", "value"))
            q, k, v = (part.reshape(shape) for part in parts)
            heads = jax.nn.dot_product_attention(q, k, v, mask=real[:, None, None])
            return heads.reshape(*tokens.shape, -1)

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
    config = _json(_file(model, "config.json"))
    kind = config.get("model_type", "bert"), config.get("hidden_act")
    kind += (config.get("position_embedding_type", "absolute"),)
    if kind != ("bert", "gelu", "absolute"):
        raise ValueError(f"{model} is no BERT with GELU and absolute positions: {kind}")
    for option in (
        "is_decoder",
        "add_cross_attention",
        "auto_map",
        "quantization_config",
    ):
        if config.get(option):
            raise ValueError(f"{model} is no plain BERT encoder: it sets `{option}`.")
    weights = {}
    for name, a in _stored(model).items():
        name = name.removeprefix("bert.")
        name = name.replace(".gamma", ".weight").replace(".beta", ".bias")
        if name.startswith(("embeddings", "encoder")) and "position_ids" not in name:
            weights[name] = a.astype(np.float32)
    return Encoder(weights, config, _tokenizer(model, config))


def save(weights: Weights, file: Path) -> None:
    """Write arrays row by row; safetensors ignores their order in memory."""
    arrays = {name: np.ascontiguousarray(a) for name, a in weights.items()}
    safetensors.numpy.save_file(arrays, file)


def save_for_peft(trained: Weights, model: str, folder: Path) -> None:
    """Write the adapters as `peft.PeftModel` reads them around an `AutoModel`."""
    adapters = {f"base_model.model.{n}": a for n, a in trained.items() if ".lora_" in n}
    save(adapters, folder / "adapter_model.safetensors")
    config = {
        "peft_type": "LORA",
        "task_type": "FEATURE_EXTRACTION",
        "base_model_name_or_path": model,
        "target_modules": ADAPTED,
        "r": RANK,
        "lora_alpha": ADAPTER_SCALE * RANK,
    }
    (folder / "adapter_config.json").write_text(json.dumps(config, indent=2))


def _stored(model: str) -> Weights:
    """Return the arrays of one file, or of all shards."""
    if whole := _optional(model, "model.safetensors"):
        return safetensors.flax.load_file(whole)
    if not (index := _optional(model, "model.safetensors.index.json")):
        raise ValueError(
            f"{model} has no `model.safetensors`. If it has `.bin` files, load it with "
            "transformers, and pass a directory into which `save_pretrained` has "
            "written the model and its tokenizer."
        )
    names = sorted(set(_json(index)["weight_map"].values()))
    shards = (safetensors.flax.load_file(_file(model, name)) for name in names)
    return {name: a for shard in shards for name, a in shard.items()}


def _json(file: Path | None) -> dict[str, Any]:
    try:
        return json.loads(file.read_bytes()) if file else {}
    except ValueError as error:
        raise ValueError(f"{file} is not JSON: {error}") from None


def _optional(model: str, name: str) -> Path | None:
    try:
        return _file(model, name)
    except ValueError:
        return None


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


def _tokenizer(model: str, config: dict[str, Any]) -> Any:
    made = tokenizers.Tokenizer.from_str(json.dumps(_tokenizer_spec(model, config)))
    return made.compile() if hasattr(made, "compile") else made  # since version 1.0


def tokenizer_options(model: str) -> dict[str, Any]:
    """Return the arguments with which transformers normalizes texts as we do."""
    spec = _tokenizer_spec(model, _json(_file(model, "config.json")))
    ours = spec.get("normalizer") or {}
    return {theirs: ours[name] for theirs, name in NORMALIZER.items() if name in ours}


def _tokenizer_spec(model: str, config: dict[str, Any]) -> dict[str, Any]:
    """Read `tokenizer.json`; older models have only their vocabulary."""
    options = _json(_optional(model, "tokenizer_config.json"))
    kind = (
        options.get("tokenizer_class")
        or config.get("tokenizer_class")
        or "BertTokenizer"
    )
    is_bert = kind in ("BertTokenizer", "BertTokenizerFast")
    if not (is_bert or kind in ("PreTrainedTokenizerFast", "TokenizersBackend")):
        raise ValueError(f"{model} has a {kind}, which splits texts unlike BERT's.")
    if not (spec := _json(_optional(model, "tokenizer.json"))):
        if _json(_optional(model, "added_tokens.json")).keys() - SPECIAL:
            raise ValueError(f"{model} has added tokens, so it needs `tokenizer.json`.")
        spec = _word_pieces(_file(model, "vocab.txt").read_text("utf-8-sig"))
    if is_bert and (spec.get("normalizer") or {}).get("type") == "BertNormalizer":
        spec["normalizer"] |= {
            v: options[k] for k, v in NORMALIZER.items() if k in options
        }
    if (
        spec["model"].get("type", "WordPiece") != "WordPiece"
        or spec["model"]["vocab"].get("[PAD]") != 0
    ):
        raise ValueError(f"{model} needs WordPiece tokens, with [PAD] as the first.")
    return spec | {"truncation": None, "padding": None}


def _word_pieces(lines: str) -> dict[str, Any]:
    ids = {word: i for i, word in enumerate(lines.rstrip("\n").split("\n"))}
    ends = {"cls": ["[CLS]", ids["[CLS]"]], "sep": ["[SEP]", ids["[SEP]"]]}
    whole = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized"), False)
    return {
        "version": "1.0",
        "added_tokens": [
            {"id": ids[word], "content": word, "special": True, **whole}
            for word in SPECIAL
            if word in ids
        ],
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
