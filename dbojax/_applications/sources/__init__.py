"""Source weighting: its method, its task and its benchmark."""
