"""EF-SOBA+ and `dbo.minimize` on lower levels that are equilibria."""
