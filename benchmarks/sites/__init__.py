"""Real sites and sources, and fleets with skewed labels."""
