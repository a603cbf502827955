"""Our own forms of the five systems."""
