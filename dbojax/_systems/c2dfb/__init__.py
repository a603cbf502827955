"""C²DFB and C²DFB+: gradient tracking of a penalty over a graph.

- `published.c2dfb` composes the paper's update from an oracle and three strategies.
- `plus.c2dfb_plus` checks our variant's arguments. Its update is
  `step.Step.four_parts`, or `local_gossip._Method.step` with local steps.
"""
