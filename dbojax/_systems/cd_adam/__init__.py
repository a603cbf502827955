"""CD-Adam and CD-Adam+: optax transforms with compressed messages both ways.

- `published.cd_adam` chains the paper's exchange and `scale_by_amsgrad`.
- `plus.step` is the update of our variant, and `served` runs it on workers or a mesh.
"""
