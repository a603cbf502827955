"""C-SOBA, CM-SOBA, EF-SOBA and EF-SOBA+: single-loop methods with a server.

- `published` composes the paper's updates from `oracles.soba` and server channels.
- `plus.ef_soba_plus` checks our variant's arguments. Its update is `update.Update`,
  to which `server` adds the messages, and `local` the local steps.
"""
