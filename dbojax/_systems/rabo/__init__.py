"""RABO, RAFBO and RAFBO+: clients that train sub-models.

- `published` has the paper's oracles, and passes them to `rounds.federated`.
- `stages` is the update of one round, which all three methods share.
- `plus.rafbo_plus` is RAFBO with our defaults, and with the factors of `rescaling`.
"""
