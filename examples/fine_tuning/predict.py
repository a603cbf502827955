"""Classify texts with PyTorch, transformers and peft, and the results of train.py.

python predict.py RESULTS/peft "A text" "Another one"
"""

import json
import sys
from pathlib import Path

import peft
import safetensors.torch
import torch
import transformers


@torch.no_grad()
def predict(folder: Path, texts: list[str]) -> tuple[list[str], torch.Tensor]:
    """Return the label of each text, and the logits."""
    about = json.loads((folder / "head.json").read_text("utf-8"))
    head = safetensors.torch.load_file(folder / "head.safetensors")
    base = transformers.AutoModel.from_pretrained(about["model"], dtype=torch.float32)
    model = peft.PeftModel.from_pretrained(base, folder).eval()
    casing = about.get("tokenizer", {})  # as in training
    tokenizer = transformers.AutoTokenizer.from_pretrained(about["model"], **casing)
    options = {"max_length": about["tokens"], "truncation": True, "padding": True}
    tokens = tokenizer(texts, return_tensors="pt", **options)
    real = tokens["attention_mask"][..., None]
    mean = (real * model(**tokens).last_hidden_state).sum(1) / real.sum(1)
    logits = mean @ head["weight"].T + head["bias"]
    return [about["labels"][i] for i in logits.argmax(-1)], logits


if __name__ == "__main__":
    print(predict(Path(sys.argv[1]), sys.argv[2:])[0])
