"""(FG)²U and (FG)²U+: forward gradients through each node's own solver.

- `published.fg2u` has the paper's update in its `step`.
- `plus.fg2u_plus` passes the estimator `hypergradients.subspace` to
  `personal.personal`, which averages the estimates and moves x.
"""
