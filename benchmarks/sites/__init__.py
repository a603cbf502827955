"""Real sites and sources, many clients, and fleets with skewed labels."""
