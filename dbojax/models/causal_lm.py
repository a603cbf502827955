"""Pretrained language models in plain JAX: the GPT-2 and Llama architectures.

:func:`load` reads a checkpoint of Hugging Face. Its weights stay frozen, and training
updates low-rank adapters (LoRA, Hu et al., 2021, arXiv:2106.09685).
"""

import functools
import itertools
import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from dbojax._helpers import _check, _warnings
from dbojax.base import Tree
from dbojax.data.texts import Text, split_answer
from dbojax.models import _pretrained

__all__ = ["Model", "load"]

DEFAULT = "distilbert/distilgpt2"
RANK, SCALE = 8, 2.0  # of the adapters

# Our name of each part of a layer: its name in the files of two families. The first one
# stores matrices as (inputs, outputs), the second one as (outputs, inputs).
GPT2 = {
    "attention norm": "ln_1",
    "query, key, value": "attn.c_attn",
    "attention out": "attn.c_proj",
    "dense norm": "ln_2",
    "up": "mlp.c_fc",
    "down": "mlp.c_proj",
}
LLAMA = {
    "attention norm": "input_layernorm",
    "query": "self_attn.q_proj",
    "key": "self_attn.k_proj",
    "value": "self_attn.v_proj",
    "attention out": "self_attn.o_proj",
    "dense norm": "post_attention_layernorm",
    "gate": "mlp.gate_proj",
    "up": "mlp.up_proj",
    "down": "mlp.down_proj",
}
FAMILIES = {"gpt2": GPT2, "llama": LLAMA}


class Config(NamedTuple):
    """Hyperparameters that the shapes of the weights do not determine."""

    heads: int
    epsilon: float  # of the norms
    rotation: float | None  # base of the rotary positions; None: learned positions
    activation: str | None = None  # by its name in transformers; None: the usual one


class Model(NamedTuple):
    """A pretrained language model with its tokenizer."""

    config: Config
    weights: Mapping[str, Any]  # "layers" holds those of all layers, stacked
    encoder: Any  # of the tokenizers library
    end: int  # the token after a text, EOS
    begin: int | None = None  # the token before a text, BOS; None: `end`

    def adapters(self, key: jax.Array) -> Tree:
        """Initialize LoRA adapters for all layers; they do not change the outputs."""
        adapters = {}
        for name, part in self.weights["layers"].items():
            if "norm" in name:
                continue
            key, own = jax.random.split(key)
            count, inputs, outputs = part["weight"].shape
            down = jax.random.normal(own, (count, inputs, RANK)) / np.sqrt(inputs)
            up = jnp.zeros((count, RANK, outputs))
            adapters[name] = jax.tree.map(jnp.float32, {"down": down, "up": up})
        return adapters

    def tokenize(self, text: str) -> list[int]:
        """Return the tokens of a string, without BOS and EOS."""
        return list(self.encoder.encode(text, add_special_tokens=False).ids)

    def encode(self, texts: Sequence[str], length: int = 1024) -> dict[str, np.ndarray]:
        """Return tokens (n, t), and a mask (n, t) of those that count in the loss.

        Each text stands between one BOS and one EOS. Of ``question | answer``, and of
        the pairs and conversations that a file was read into, only the answers count.
        Texts of more than ``length`` tokens are cut, with a warning.
        """
        _check.that(
            len(texts) and not isinstance(texts, str),
            "`texts` must be a list of strings.",
        )
        _check.that(length > 1, f"`length` must be at least 2, got {length}.")
        encoded = [self._encoded(split_answer(text), length) for text in texts]
        longest = max(len(row) for row, _ in encoded)
        if self.config.rotation is None:  # the model knows no later positions
            longest = min(longest, len(self.weights["positions"]))
        length = min(length, longest)
        tokens = np.full((len(encoded), length), self.end, np.int32)
        mask = np.zeros((len(encoded), length), np.float32)
        for i, (row, spans) in enumerate(encoded):
            tokens[i, : len(row)] = row[:length]
            for span in spans:
                mask[i, span] = 1
        size = len(self.weights["tokens"])
        _check.that(
            tokens.max() < size,
            f"The model has {size} tokens, but its tokenizer or configuration gives "
            f"the token {tokens.max()}.",
        )
        if cut := sum(len(row) > length for row, _ in encoded):
            lost = int((~mask.any(axis=1)).sum())
            answers = f" {lost} of them lose their whole answer." * (lost > 0)
            more = f" Write `length={longest}`, or `--length {longest}` in the command."
            _warnings.warn(
                f"{cut} of {len(encoded)} texts have more than {length} tokens, and "
                f"the rest of them is ignored.{answers}{more * (length < longest)}"
            )
        return {"tokens": tokens, "mask": mask}

    def _encoded(self, text: Text, length: int) -> tuple[list[int], list[slice]]:
        """Return all tokens of a text, and those that count among the first ones."""
        begin = self.end if self.begin is None else self.begin

        def tokens(string: str) -> list[int]:
            ids = self.tokenize(string)
            return ids if ids[:1] == [begin] else [begin, *ids]

        row = tokens(str(text))
        if row[1:][-1:] != [self.end]:
            row.append(self.end)
        spans = [] if text.answers else [slice(1, len(row))]
        for start, stop in text.answers:
            # A token that joins the end of the prompt with the answer counts.
            pairs = zip(tokens(text[:start].rstrip()), row, strict=False)
            first = len(list(itertools.takewhile(lambda p: p[0] == p[1], pairs)))
            if first >= length:
                break
            spans.append(slice(first, len(tokens(text[:stop]))))
        return row, spans

    def losses(self, adapters: Tree, batch: Mapping[str, Any]) -> jax.Array:
        """Return one loss per text, the mean over its tokens, in nats."""
        losses = self.token_losses(adapters, batch)
        return losses.sum(1) / jnp.maximum(batch["mask"][:, 1:].sum(1), 1)

    def token_losses(self, adapters: Tree, batch: Mapping[str, Any]) -> jax.Array:
        """Return the loss of each token after the first one, (n, t - 1)."""
        tokens, mask = jnp.asarray(batch["tokens"]), batch["mask"]
        scores = self.logits(adapters, tokens[:, :-1])
        likely = jax.nn.log_softmax(scores.astype(jnp.float32))
        chosen = jnp.take_along_axis(likely, tokens[:, 1:, None], axis=-1)[..., 0]
        return -chosen * mask[:, 1:]

    def logits(self, adapters: Tree, tokens: jax.Array) -> jax.Array:
        """Return the logits of the next token at each position, (n, t, vocabulary)."""
        return _logits(self.config, self.weights, adapters, tokens)


# The weights are arguments: a compiled function would store them as constants.
@functools.partial(jax.jit, static_argnums=0)
def _logits(config: Config, weights: Any, adapters: Tree, tokens: jax.Array):
    x = weights["tokens"][tokens].astype(jnp.float32)
    if config.rotation is None:
        x += weights["positions"][: tokens.shape[1]]

    def body(x, parts):
        return layer(config, x, *parts), None

    x, _ = jax.lax.scan(body, x, (weights["layers"], adapters))
    x = normed(x, weights["norm"], config.epsilon)
    return x @ weights.get("output", weights["tokens"]).T


def normed(x: jax.Array, p: Mapping[str, jax.Array], epsilon: float) -> jax.Array:
    """Apply RMSNorm, or LayerNorm if the parameters have a bias."""
    if "bias" in p:
        x = x - x.mean(-1, keepdims=True)
    x = x * jax.lax.rsqrt((x**2).mean(-1, keepdims=True) + epsilon)
    return x * p["weight"] + p.get("bias", 0)


def rotated(x: jax.Array, base: float) -> jax.Array:
    """Apply rotary position embeddings to (n, t, heads, width)."""
    half = x.shape[-1] // 2
    speed = base ** (-np.arange(half) / half)
    angle = jnp.asarray(np.arange(x.shape[1])[:, None, None] * speed, x.dtype)
    a, b = x[..., :half], x[..., half:]
    cos, sin = jnp.cos(angle), jnp.sin(angle)
    return jnp.concatenate([a * cos - b * sin, b * cos + a * sin], -1)


def layer(config: Config, x: jax.Array, p: Mapping, adapters: Mapping) -> jax.Array:
    """Apply attention and dense parts with their adapters to x (n, t, width)."""

    def dense(x, name):
        y = x @ p[name]["weight"] + p[name].get("bias", 0)
        own = adapters[name]
        return y + SCALE * (x @ own["down"] @ own["up"])

    def heads(x):
        width = p["attention out"]["weight"].shape[0] // config.heads
        return x.reshape(*x.shape[:2], -1, width)

    h = normed(x, p["attention norm"], config.epsilon)
    if "query, key, value" in p:
        q, k, v = jnp.split(dense(h, "query, key, value"), 3, -1)
    else:
        q, k, v = (dense(h, name) for name in ("query", "key", "value"))
    q, k, v = map(heads, (q, k, v))
    if config.rotation is not None:
        q, k = rotated(q, config.rotation), rotated(k, config.rotation)
    attended = jax.nn.dot_product_attention(q, k, v, is_causal=True)
    x = x + dense(attended.reshape(*x.shape[:2], -1), "attention out")
    h = normed(x, p["dense norm"], config.epsilon)
    usual = "silu" if "gate" in p else "gelu_new"
    activation = _pretrained.ACTIVATIONS[config.activation or usual]
    if "gate" in p:
        h = activation(dense(h, "gate")) * dense(h, "up")
    else:
        h = activation(dense(h, "up"))
    return x + dense(h, "down")


def load(name: str | os.PathLike = DEFAULT, dtype: Any = jnp.float32) -> Model:
    """Load a model by its name on Hugging Face, or from a directory.

    Its ``model_type`` must be ``gpt2`` or ``llama``, with unquantized weights. Scaled
    rotary positions (Llama 3.1 and later), PEFT adapters and models with their own code
    are rejected. Dropout is off, and padding or truncation stored in the tokenizer is
    ignored. A text's tokens stand between one BOS and one EOS; the EOS counts in the
    loss of a whole text, but not after an answer.

    Args:
        name: e.g. ``"HuggingFaceTB/SmolLM2-135M"``; or a directory with
            ``config.json``, ``tokenizer.json`` and weights as ``.safetensors``.
        dtype: of the weights, which are not trained. On GPUs use ``jnp.bfloat16``.

    Raises:
        ValueError: if the configuration has a key that would change the logits and is
            not supported. No weights are downloaded in that case.
    """
    directory = _pretrained.fetch(name)
    settings = _pretrained.settings(directory, name)
    encoder = _pretrained.encoder(directory)
    weights = _weights(_pretrained.tensors(name, directory, dtype), settings)
    config = Config(
        settings["num_attention_heads"],
        settings["rms_norm_eps"],
        settings["rope_theta"],
        settings["hidden_act"],
    )
    end = settings["eos_token_id"]
    end = end[0] if isinstance(end, list) else end
    return Model(config, weights, encoder, end, settings.get("bos_token_id"))


def _weights(tensors: Mapping[str, Any], settings: Mapping[str, Any]) -> dict:
    """Return the weights by our names; those of equal layers are stacked."""
    family = FAMILIES[settings["model_type"]]
    is_gpt2 = family is GPT2
    prefix = "h" if is_gpt2 else "layers"
    stored = {key.split(".")[1] for key in tensors if key.startswith(prefix + ".")}
    count = settings.get("num_hidden_layers") or max(1, len(stored))

    def weight(name: str) -> jax.Array:
        _check.that(f"{name}.weight" in tensors, f"The model lacks `{name}.weight`.")
        return tensors[f"{name}.weight"]

    def part(name: str) -> dict[str, jax.Array]:
        matrix = weight(name) if is_gpt2 else weight(name).T
        flag = "attention_bias" if ".self_attn." in name else "mlp_bias"
        if not is_gpt2 and (matrix.ndim == 1 or not settings.get(flag)):
            return {"weight": matrix}
        zeros = jnp.zeros(matrix.shape[-1], matrix.dtype)  # as in transformers
        return {"weight": matrix, "bias": tensors.get(f"{name}.bias", zeros)}

    def stacked(name: str) -> dict[str, jax.Array]:
        parts = [part(f"{prefix}.{i}.{name}") for i in range(count)]
        return jax.tree.map(lambda *arrays: jnp.stack(arrays), *parts)

    weights: dict[str, Any] = {
        "norm": part("ln_f" if is_gpt2 else "norm"),
        "layers": {ours: stacked(name) for ours, name in family.items()},
    }
    # Of tied matrices, a file may hold either one.
    tokens = "wte" if is_gpt2 else "embed_tokens"
    tied = settings.get("tie_word_embeddings", True)
    has_output = "lm_head.weight" in tensors
    if tied and has_output and f"{tokens}.weight" not in tensors:
        weights["tokens"] = weight("lm_head")
    else:
        weights["tokens"] = weight(tokens)
        if has_output or not tied:
            weights["output"] = weight("lm_head")
    if is_gpt2:
        weights["positions"] = weight("wpe")
    return weights
