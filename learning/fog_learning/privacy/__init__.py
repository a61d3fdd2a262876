"""What a node does to protect its data, whatever the method. Start with `guard`, through which the ops of a private job run.

`noise` has the secret random numbers, and `evaluation_plan` the noise of evaluations. The ledger is in `fog_common.privacy`, DP-SGD in
`training.dp`, and secure aggregation in `protocols.secure`.
"""
