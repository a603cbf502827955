"""One wire format: a message does not depend on the platform that encodes it."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax.compressors import _codes, direct
from dbojax.compressors._balanced import balanced, by_leaf
from dbojax.compressors._blockwise import keeping_zeros

C = dbo.compressors
PLATFORMS = "cpu", "cuda", "tpu"
COMPRESSORS = {
    "identity": C.identity(),
    "cast": C.cast(jnp.bfloat16),
    "sign": C.sign(),
    "qsgd": C.qsgd(7),
    "ternary": C.ternary(),
    "codebook": C.codebook(4),
    "natural": C.natural(),
    "int8": C.int8(),
    "blockwise": C.blockwise(),
    "blockwise 2": by_leaf(C.blockwise(2, unbiased=True)),
    "blockwise 4": balanced(keeping_zeros()),
    "top_k": C.top_k(0.1),
    "block_top_k": C.block_top_k(0.03),
    "chunked_top_k": C.chunked_top_k(1 / 64, chunk=2048),
    "random_k": C.random_k(0.1),
    "random_block": C.random_block(0.1),
    "dct": C.dct(C.top_k(0.1), 32),
    "scaled": C.scaled(C.qsgd(1)),
    "composed": C.composed(C.top_k(0.1), C.codebook(2)),
    "multi_step": C.multi_step(C.sign(), 2),
    "per_leaf": C.per_leaf(C.sign()),
}


def test_no_compressor_is_left_out():
    others = {"coded_bytes", "from_vectors", "message_bytes", "with_roundtrip"}
    assert set(C.__all__) - others <= COMPRESSORS.keys()


@pytest.mark.parametrize("name", COMPRESSORS)
def test_each_platform_decodes_the_messages_of_the_others(name, key, code_of):
    compressor, rng = COMPRESSORS[name], np.random.default_rng(0)
    v = [rng.normal(size=(70, 61)), rng.normal(size=731).round(1)]  # zeros and ties
    payloads, decoders = [], []
    for platform in PLATFORMS:
        code_of(platform)

        def send(v):  # new functions, so that JAX traces them again
            return compressor.compress(key, v), direct.roundtrip(compressor)(key, v, v)

        def receive(payload):
            return compressor.decompress(payload, v)

        payload, simulated = jax.jit(send)(v)
        payloads.append(payload)
        decoders.append(jax.jit(receive).lower(payload).compile())
        wanted = decoders[0](payloads[0])
        chex.assert_trees_all_close(simulated, wanted, rtol=1e-9, atol=1e-12)
    chex.assert_trees_all_close(*payloads, rtol=1e-9)
    for payload in payloads:
        found = (decoder(payload) for decoder in decoders)
        chex.assert_trees_all_close(*found, wanted, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize(
    ("levels", "codes", "words"),
    [
        (2, [1, 0, 1, *[0] * 29, 1], [0b101, 1]),
        (4, [3, 0, 1, *[0] * 13, 2], [0b010011, 2]),
        (3, [1, 0, 2, 1, 0, 0], [1 + 3 * 2, 3 * 1]),
    ],
)
def test_the_layout_of_codes_is_that_of_stored_messages(levels, codes, words):
    packed = _codes.pack(jnp.array(codes), levels)
    assert packed.tolist() == words
    assert _codes.unpack(packed, levels, len(codes)).tolist() == codes


def test_dct_decodes_half_precision_as_from_its_payload(key):
    compressor, like = COMPRESSORS["dct"], jnp.zeros(100, jnp.float32)
    v = jax.random.normal(key, like.shape, jnp.bfloat16)
    wanted = compressor.decompress(compressor.compress(key, v), like)
    np.testing.assert_array_equal(direct.roundtrip(compressor)(key, v, like), wanted)
