"""The files of a pretrained language model, checked before its weights are fetched."""

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from dbojax._helpers import _check, _warnings

ACTIVATIONS = {
    "gelu": lambda x: jax.nn.gelu(x, approximate=False),
    "gelu_new": jax.nn.gelu,
    "gelu_fast": jax.nn.gelu,
    "gelu_pytorch_tanh": jax.nn.gelu,
    "relu": jax.nn.relu,
    "silu": jax.nn.silu,
    "swish": jax.nn.silu,
}
# What transformers assumes for keys that a configuration lacks.
_DEFAULTS: dict[str, dict[str, Any]] = {
    "gpt2": {
        "n_head": 12,
        "layer_norm_epsilon": 1e-5,
        "activation_function": "gelu_new",
        "eos_token_id": 50256,
    },
    "llama": {
        "num_attention_heads": 32,
        "rms_norm_eps": 1e-6,
        "hidden_act": "silu",
        "eos_token_id": 2,
    },
}
_GPT2_NAMES = {
    "n_head": "num_attention_heads",
    "n_layer": "num_hidden_layers",
    "layer_norm_epsilon": "rms_norm_eps",
    "activation_function": "hidden_act",
}
# Keys that change the logits, and the only value of each that is supported.
_FIXED = {
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "is_causal": True,
    "pruned_heads": {},
    "per_layer_config": {},
    "quantization_config": {},
    "transformers_weights": "model.safetensors",
    "rope_type": "default",
    "partial_rotary_factor": 1.0,
}
_ARCHITECTURES = {
    "GPT2LMHeadModel",
    "GPT2DoubleHeadsModel",
    "GPT2Model",
    "LlamaForCausalLM",
    "LLaMAForCausalLM",
    "LlamaModel",
}
_WHOLE, _INDEX = "model.safetensors", "model.safetensors.index.json"
_SMALL = [
    "config.json",
    "adapter_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    _INDEX,
]


def _require(module: str) -> Any:
    return _check.require(module, "A language model", "texts")


def fetch(name: str | os.PathLike, files: Sequence[str] = tuple(_SMALL)) -> Path:
    """Return the directory of a model; from the Hub, download these files of it."""
    directory = Path(name).expanduser()
    if directory.is_dir():
        return directory
    is_path = isinstance(name, os.PathLike) or str(name).startswith((".", "/", "~"))
    _check.that(not is_path and not directory.exists(), f"{name} is no directory.")
    hub = _require("huggingface_hub")
    return Path(hub.snapshot_download(str(name), allow_patterns=list(files)))


def _json(file: Path) -> dict[str, Any]:
    _check.that(file.is_file(), f"The model in {file.parent} has no `{file.name}`.")
    try:
        content = json.loads(file.read_text("utf-8-sig"))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{file} is no valid JSON: {error}.") from None
    _check.that(isinstance(content, dict), f"{file} must hold a JSON object.")
    return content


def settings(directory: Path, name: object) -> dict[str, Any]:
    """Return the configuration under Llama's keys; reject what is not followed."""
    _check.that(
        not (directory / "adapter_config.json").exists(),
        f"{name} holds a PEFT adapter. Take its base model, or save the result of "
        "`merge_and_unload()` in a directory of its own.",
    )
    given = _json(directory / "config.json")
    family = given.get("model_type")
    _check.that(
        family in list(_DEFAULTS),
        f"{name} is a {family!r} model. Take one of {list(_DEFAULTS)}, e.g. "
        "'distilbert/distilgpt2'.",
    )
    config: dict[str, Any] = _DEFAULTS[str(family)] | given
    if family == "gpt2":
        config = {new: config.get(old) for old, new in _GPT2_NAMES.items()} | config
        config |= {"hidden_act": config["activation_function"], "rope_theta": None}
        config["rms_norm_eps"] = config["layer_norm_epsilon"]
    else:
        rope = config.get("rope_scaling") or config.get("rope_parameters") or {}
        config = {"rope_theta": 1e4} | config | {"rope_type": rope.get("type")} | rope
    unsupported = {
        key: config[key]
        for key, value in _FIXED.items()
        if config.get(key) not in (None, value)
    }
    if config["hidden_act"] not in ACTIVATIONS:
        unsupported["activation"] = config["hidden_act"]
    if not set(config.get("architectures") or ()) <= _ARCHITECTURES:
        unsupported["architectures"] = config["architectures"]
    if "AutoModelForCausalLM" in (config.get("auto_map") or ()):
        unsupported["auto_map"] = "code of its own"
    if config["eos_token_id"] in (None, []):
        unsupported["eos_token_id"] = None
    _check.that(not unsupported, f"{name} has {unsupported}, which is not supported.")
    return config


def encoder(directory: Path) -> Any:
    """Return the tokenizer, without padding, truncation, dropout or special tokens."""
    file, more = directory / "tokenizer.json", directory / "tokenizer_config.json"
    spec = _json(file)
    spec.update(padding=None, truncation=None, post_processor=None)
    if "dropout" in spec.get("model", {}):
        spec["model"]["dropout"] = None
    if more.is_file():
        _follow(spec, _json(more))
    tokenizers = _require("tokenizers")
    try:
        tokenizer = tokenizers.Tokenizer.from_str(json.dumps(spec))
    except Exception as error:  # the library raises no class of its own
        raise ValueError(f"{file} is no valid tokenizer: {error}") from None
    # Since version 1.0 a tokenizer must be compiled.
    return tokenizer.compile() if hasattr(tokenizer, "compile") else tokenizer


def _follow(spec: dict[str, Any], options: Mapping[str, Any]) -> None:
    """Rebuild the first stages as transformers does for its two tokenizer classes."""
    _check.that(
        not options.get("split_special_tokens"),
        "The tokenizer has `split_special_tokens`, which is not supported.",
    )
    kind, prefix = str(options.get("tokenizer_class")), options.get("add_prefix_space")
    is_bytes = "ByteLevel" in str(spec.get("pre_tokenizer"))
    if kind.startswith("GPT2Tokenizer") and is_bytes:
        spec["normalizer"] = None
        spec["pre_tokenizer"] = {
            "type": "ByteLevel",
            "add_prefix_space": bool(prefix),
            "trim_offsets": True,
            "use_regex": True,
        }
    elif kind.startswith("LlamaTokenizer") and not is_bytes:
        scheme = "always" if options.get("legacy") else "first"
        spec["normalizer"] = None
        spec["pre_tokenizer"] = {
            "type": "Metaspace",
            "replacement": "▁",
            "prepend_scheme": "never" if prefix is False else scheme,
            "split": False,
        }


def tensors(name: str | os.PathLike, directory: Path, dtype: Any) -> dict[str, Any]:
    """Fetch and read the weights, by their names without the model's prefix."""
    files = [_WHOLE]
    if (directory / _INDEX).is_file() and not (directory / _WHOLE).is_file():
        files = sorted(set(_json(directory / _INDEX).get("weight_map", {}).values()))
    elif (directory / _INDEX).is_file():  # saving in shards leaves the old file
        message = f"{name} also has shards. As in transformers, `{_WHOLE}` is read."
        _warnings.warn(message)
    directory = fetch(name, files)
    if files == [_WHOLE] and not (directory / _WHOLE).is_file():
        files = sorted(file.name for file in directory.glob("*.safetensors"))
    _check.that(files, f"{name} has no weights as `.safetensors`.")
    missing = [file for file in files if not (directory / file).is_file()]
    _check.that(not missing, f"{name} lacks the files {missing}.")
    safetensors, arrays = _require("safetensors"), {}
    for file in files:
        try:
            with safetensors.safe_open(directory / file, framework="flax") as stored:
                keys = stored.keys()
                new = {_short(key): stored.get_tensor(key) for key in keys}
        except safetensors.SafetensorError as error:
            raise ValueError(
                f"{directory / file} is cut off, or a pointer of Git LFS: {error}. "
                "Download it again."
            ) from None
        twice = sorted(new.keys() & arrays.keys())[:3]
        _check.that(not twice, f"Several of {files} hold {twice}. Remove the old ones.")
        # Integers are masks or quantized weights; neither is used.
        floats = {k: a for k, a in new.items() if jnp.issubdtype(a.dtype, jnp.floating)}
        arrays |= {key: array.astype(dtype) for key, array in floats.items()}
    return arrays


def _short(key: str) -> str:
    return key.removeprefix("transformer.").removeprefix("model.")
