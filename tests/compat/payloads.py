"""A payload of each compressor, and the values that it decodes to.

In a checkout of the release, this writes the payloads that `test_stored_data.py` reads:

    PYTHONPATH=. python payloads.py payloads.zip
"""

import pickle
import sys
import zipfile

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo

R = dbo.compressors
DTYPES = "float32", "float64"  # the first without 64-bit mode
LONG = 70_000  # entries; their indices need more than 16 bits
COMPRESSORS = {
    "identity": R.identity(),
    "cast, bfloat16": R.cast(jnp.bfloat16),
    "cast, float16": R.cast(jnp.float16),
    "int8": R.int8(),
    "int8, blocks": R.int8(32),
    "natural": R.natural(),
    "qsgd": R.qsgd(7),
    "qsgd, 6 bits": R.qsgd(16),
    "sign": R.sign(),
    "ternary": R.ternary(),
    "codebook": R.codebook(2),
    "codebook, 3 bits": R.codebook(3),
    "top_k": R.top_k(5),
    "top_k, half": R.top_k(0.5),
    "top_k, all": R.top_k(1.0),
    "top_k, long": R.top_k(40),
    "block_top_k": R.block_top_k(0.1),
    "block_top_k, long": R.block_top_k(40),
    "chunked_top_k": R.chunked_top_k(0.1, chunk=32),
    "chunked_top_k, long": R.chunked_top_k(0.001),
    "random_k": R.random_k(0.1),
    "random_k, long": R.random_k(40),
    "random_block": R.random_block(0.1),
    "dct": R.dct(R.top_k(0.1), chunk=16),
    "scaled": R.scaled(R.qsgd(7)),
    "composed": R.composed(R.top_k(0.1), R.sign()),
    "composed, unbiased": R.composed(R.random_k(0.1), R.qsgd(7)),
    "multi_step": R.multi_step(R.top_k(5), 2),
    "multi_step, unbiased": R.multi_step(R.random_k(0.1), 2),
    "per_leaf": R.per_leaf(R.top_k(0.1)),
}


def message(name, dtype):
    """Return a tree whose size is no multiple of a word, a block or a chunk."""
    size = LONG if name.endswith("long") else 101
    values = np.cos(np.arange(1.0, 1 + size) ** 2).astype(dtype)
    return {"bias": values[:11], "kernel": values[11:].reshape(1, -1)}


def shapes(name, dtype):
    """Return the payload as shapes and dtypes."""
    compress = COMPRESSORS[name].compress
    return jax.eval_shape(
        lambda v: compress(jax.random.key(1), v), message(name, dtype)
    )


def by_path(payload):
    pairs = jax.tree_util.tree_leaves_with_path(payload)
    return {jax.tree_util.keystr(path): leaf for path, leaf in pairs}


def decode(name, dtype, payload):
    like = jax.tree.map(np.zeros_like, message(name, dtype))
    return jax.device_get(jax.jit(COMPRESSORS[name].decompress)(payload, like))


def record(name, dtype):
    """Return the payload's arrays by their paths, and the decoded tree."""
    compress = jax.jit(COMPRESSORS[name].compress)
    payload = compress(jax.random.key(1), message(name, dtype))
    return by_path(jax.device_get(payload)), decode(name, dtype, payload)


if __name__ == "__main__":
    with zipfile.ZipFile(sys.argv[1], "w", zipfile.ZIP_DEFLATED) as file:
        for dtype in DTYPES:
            with jax.enable_x64(dtype == "float64"):
                for name in COMPRESSORS:
                    file.writestr(f"{name}, {dtype}", pickle.dumps(record(name, dtype)))
