"""Pretrained language models, and the texts that they read."""
