"""Compression below one bit per entry, beside local steps."""
