"""Logits and tokens equal those of transformers, on tiny models that it saves."""

import json

import jax
import numpy as np
import pytest

from dbojax.models import _pretrained, causal_lm

pytestmark = [pytest.mark.release, pytest.mark.torch]
torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")

SIZES = {
    "vocab_size": 320,
    "initializer_range": 0.4,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
SIZES |= {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 4}
FAMILIES = {"gpt2": {"n_positions": 64}, "llama": {"intermediate_size": 24}}
TEXTS = ["The lamp costs  1250 $.", "Größe:\n  two\tlamps", "a </s>b <s> c", "灯 🙂"]
CONFIGURATIONS = [
    *(("gpt2", {"activation_function": name}) for name in _pretrained.ACTIVATIONS),
    ("gpt2", {"tie_word_embeddings": False, "n_inner": 20, "layer_norm_epsilon": 0.1}),
    ("gpt2", {"reorder_and_upcast_attn": True, "add_cross_attention": True}),
    ("llama", {}),
    ("llama", {"head_dim": 8, "num_key_value_heads": 2, "rms_norm_eps": 0.1}),
    ("llama", {"attention_bias": True, "hidden_act": "gelu", "num_key_value_heads": 1}),
    ("llama", {"mlp_bias": True, "tie_word_embeddings": True, "pretraining_tp": 2}),
    ("llama", {"rope_parameters": {"rope_type": "default", "rope_theta": 50.0}}),
]


def saved(directory, family, options=None, dtype="float32", **saving):
    torch.manual_seed(0)
    options = SIZES | FAMILIES[family] | (options or {})
    config = transformers.AutoConfig.for_model(family, **options)
    model = transformers.AutoModelForCausalLM.from_config(config)
    for parameter in model.parameters():
        if parameter.ndim == 1:  # biases and norms start at 0 or 1
            parameter.data.normal_(0.5, 0.3)
    model.to(getattr(torch, dtype)).save_pretrained(directory, **saving)
    tokenizer(family).save(str(directory / "tokenizer.json"))
    return directory


def tokenizer(family):
    """Byte-level BPE as in SmolLM2, or BPE with the normalizer of Llama 2."""
    made = tokenizers.Tokenizer(tokenizers.models.BPE(byte_fallback=family == "llama"))
    options = {"special_tokens": ["<unk>", "<s>", "</s>"], "vocab_size": 300}
    if family == "gpt2":
        split = tokenizers.pre_tokenizers
        steps = split.Digits(True), split.ByteLevel(add_prefix_space=False)
        made.pre_tokenizer = split.Sequence(list(steps))
        options["initial_alphabet"] = split.ByteLevel.alphabet()
    else:
        steps = (
            tokenizers.normalizers.Prepend("▁"),
            tokenizers.normalizers.Replace(" ", "▁"),
        )
        made.normalizer = tokenizers.normalizers.Sequence(list(steps))
        options["vocab_size"] = 60
    made.train_from_iterator(TEXTS, tokenizers.trainers.BpeTrainer(**options))
    made.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A </s>", special_tokens=[("<s>", 1), ("</s>", 2)]
    )
    made.enable_padding(length=40)
    made.enable_truncation(4)
    return made


def assert_equal_logits(directory):
    tokens, model = np.arange(1, 13)[None], causal_lm.load(directory)
    with jax.numpy_rank_promotion("allow"):
        ours = model.logits(model.adapters(jax.random.key(0)), tokens)
    theirs = transformers.AutoModelForCausalLM.from_pretrained(
        directory, dtype=torch.float32
    )
    expected = theirs.eval()(torch.tensor(tokens)).logits.detach().numpy()
    np.testing.assert_allclose(ours, expected, atol=2e-5 * abs(expected).max())


@pytest.mark.parametrize(("family", "options"), CONFIGURATIONS, ids=str)
def test_logits_of_each_configuration(family, options, tmp_path):
    assert_equal_logits(saved(tmp_path, family, options))


@pytest.mark.parametrize(
    "change",
    [
        {"rope_parameters": None},
        {"rope_parameters": None, "rope_theta": 50, "rope_scaling": None},
        {"num_hidden_layers": 1},
        {"attention_bias": False, "mlp_bias": True},
        {"tie_word_embeddings": True},
    ],
    ids=str,
)
def test_logits_of_older_and_edited_configurations(change, tmp_path):
    options = {"attention_bias": True}
    saved(tmp_path, "llama", options, "bfloat16", max_shard_size="5KB")
    file = tmp_path / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change))
    assert_equal_logits(tmp_path)


@pytest.mark.parametrize(
    ("family", "options"),
    [
        ("gpt2", {"tokenizer_class": "GPT2Tokenizer"}),
        ("gpt2", {"tokenizer_class": "GPT2Tokenizer", "add_prefix_space": True}),
        ("gpt2", {"tokenizer_class": "PreTrainedTokenizerFast"}),
        ("llama", {"tokenizer_class": "PreTrainedTokenizerFast"}),
        ("llama", {"tokenizer_class": "LlamaTokenizer"}),
        ("llama", {"tokenizer_class": "LlamaTokenizer", "legacy": True}),
        ("llama", {"tokenizer_class": "LlamaTokenizerFast", "add_prefix_space": False}),
    ],
    ids=str,
)
def test_tokens_are_those_of_transformers_between_bos_and_eos(
    family, options, tmp_path
):
    special = {"bos_token": "<s>", "eos_token": "</s>", "unk_token": "<unk>"}
    file = saved(tmp_path, family) / "tokenizer_config.json"
    file.write_text(json.dumps(options | special))
    model = causal_lm.load(tmp_path)
    theirs = transformers.AutoTokenizer.from_pretrained(tmp_path)
    for text in TEXTS:
        expected = [1, *theirs(text, add_special_tokens=False)["input_ids"], 2]
        assert model.encode([text])["tokens"][0].tolist() == expected, text
