"""The components of `dbo.minimize`."""
