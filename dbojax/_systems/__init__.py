"""The five systems.

Each directory has the paper's method in `published`, and our variant in `plus`.
`step_sizes` holds the rule that EF-SOBA+ and C²DFB+ share. `dbojax.algorithms`,
`dbojax.federated` and `dbojax.optim` list the public names.
"""
