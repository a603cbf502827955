"""What EF-SOBA+ and C²DFB+ are made of. `algorithms.plus` puts these parts together.

The equations are in `update` for EF-SOBA+ and in `gossip` for C²DFB+. In both, `upper`
moves x, and a `rule` moves y and z: `automatic`, `optimistic` or `penalized`. `local`
repeats an update with corrections.

`server`, `gossip_nodes`, `local_server` and `local_gossip` add the nodes and their
messages, whose channels on a graph are in `links`. `door` adds the checks.
"""
