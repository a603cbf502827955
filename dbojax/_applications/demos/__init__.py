"""Demonstrations behind the command ``dbojax influence``."""
