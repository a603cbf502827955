"""The step sizes of EF-SOBA+ and C²DFB+: `upper` moves x, and a `rule` y and z."""
