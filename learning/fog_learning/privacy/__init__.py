"""What a node does to protect its data, whatever the training method.

Start with `guard`, through which the ops of a private job run. `noise` has the secret random numbers. The ledger of
spent privacy budget is in `fog_common.privacy`, DP-SGD in `training.dp`, and secure aggregation in `protocols.secure`.
"""
