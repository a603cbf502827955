"""Real clients that come and go: the parts of `benchmarks.deployment` on fleets."""
