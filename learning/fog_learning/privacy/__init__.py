"""What a node does to protect its data, whatever the method.

Start with `guard`, through which the ops of a private job run. `noise` has the secret random numbers, and
`evaluation_plan` sets the noise of evaluations. The privacy ledger is in `fog_common.privacy`, DP-SGD in
`training.dp`, and secure aggregation in `protocols.secure`.
"""
