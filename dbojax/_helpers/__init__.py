"""Small private modules that the whole package uses."""
