"""The five systems on several data sets."""
