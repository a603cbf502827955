"""EF-SOBA+ on lower levels that are equilibria."""
