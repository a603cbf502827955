"""RABO, RAFBO and RAFBO+: clients that train sub-models.

- `published.take_round` is the round of all three methods. Its steps are in `stages`,
  and a client's descent in `local_steps`.
- `door` checks the arguments of `rabo` and `rafbo`, and `rounds.federated` builds an
  algorithm around the round.
- `plus.rafbo_plus` is RAFBO with our defaults. All methods use `rescaling`.
"""
