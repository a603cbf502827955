"""Readers of the formats and states of earlier versions."""
