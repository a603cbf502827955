"""Tiny random language models, saved as transformers saves them."""

import json

import numpy as np

from dbojax._applications.demos import texts
from dbojax.data import text_files as reading

WORDS = sorted({word for text in reading.read(texts.TOWNS) for word in text.split()})


def save(folder, config, tensors, seed=0):
    """Write a random model as the libraries of Hugging Face do."""
    from safetensors.numpy import save_file

    folder.mkdir(exist_ok=True)
    vocabulary = {word: number for number, word in enumerate(["<end>", "?", *WORDS])}
    tokenizer = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [],
        "normalizer": None,
        "pre_tokenizer": {"type": "WhitespaceSplit"},
        "post_processor": None,
        "decoder": None,
        "model": {"type": "WordLevel", "vocab": vocabulary, "unk_token": "?"},
    }
    rng = np.random.default_rng(seed)
    sizes = {"vocabulary": len(vocabulary)}
    arrays = {
        name: (rng.normal(size=[sizes.get(n, n) for n in shape]) / 4).astype(np.float32)
        for name, shape in tensors.items()
    }
    save_file(arrays, folder / "model.safetensors")
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
    (folder / "config.json").write_text(json.dumps(config | {"eos_token_id": 0}))
    return folder


def gpt2(folder, seed=0):
    shapes = {"wte.weight": ("vocabulary", 8), "wpe.weight": (64, 8)}
    for layer in ("h.0", "h.1"):
        for name, shape in {
            "ln_1": (8,),
            "attn.c_attn": (8, 24),
            "attn.c_proj": (8, 8),
            "ln_2": (8,),
            "mlp.c_fc": (8, 16),
            "mlp.c_proj": (16, 8),
        }.items():
            shapes[f"{layer}.{name}.weight"] = shape
            shapes[f"{layer}.{name}.bias"] = shape[-1:]
    shapes |= {"ln_f.weight": (8,), "ln_f.bias": (8,)}
    config = {"model_type": "gpt2", "n_head": 2, "layer_norm_epsilon": 1e-5}
    return save(folder, config, shapes, seed)


def llama(folder):
    shapes = {"model.embed_tokens.weight": ("vocabulary", 8), "model.norm.weight": (8,)}
    for name, shape in {
        "input_layernorm": (8,),
        "self_attn.q_proj": (8, 8),
        "self_attn.k_proj": (4, 8),
        "self_attn.v_proj": (4, 8),
        "self_attn.o_proj": (8, 8),
        "post_attention_layernorm": (8,),
        "mlp.gate_proj": (16, 8),
        "mlp.up_proj": (16, 8),
        "mlp.down_proj": (8, 16),
    }.items():
        shapes[f"model.layers.0.{name}.weight"] = shape
    config = {"model_type": "llama", "num_attention_heads": 2, "rms_norm_eps": 1e-5}
    config |= {"num_key_value_heads": 1, "rope_theta": 1e4}
    return save(folder, config, shapes)
