"""The components of `dbo.solve`."""
