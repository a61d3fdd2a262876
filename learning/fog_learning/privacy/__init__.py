"""What a node does to protect its data, whatever the method. Start with `guard`, through which the ops of a private job run.

`accountant` turns noise into ε, `ledger` records it, and `noise` draws it. DP-SGD itself is `fog_learning.training.dp_sgd`, and secure aggregation
is `fog_learning.protocols.secure`.
"""
