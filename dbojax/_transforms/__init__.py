"""Optax transforms that communicate."""
