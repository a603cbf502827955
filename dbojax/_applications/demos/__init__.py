"""Demonstrations behind the commands ``dbojax influence`` and ``dbojax solve``."""
