"""What EF-SOBA+ and C²DFB+ are made of. `algorithms.plus` puts these parts together.

`upper` moves x. A `rule` moves y and z, and is `automatic` or `penalized`. `update` is
one step of both at one node, and `local` repeats it with corrections. `server`,
`gossip`, `local_server` and `local_gossip` add the messages.
"""
