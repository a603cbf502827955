"""RABO, RAFBO and RAFBO+: clients that train sub-models.

- `published` chooses the oracles, and passes them to `rounds.federated`.
- `stages` is the update of one round, and `local_steps` a client's descent in it. All
  three methods share them.
- `plus.rafbo_plus` is RAFBO with our defaults. All methods use `rescaling`.
"""
