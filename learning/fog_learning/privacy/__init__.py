"""What a node does to protect its data, whatever the training method.

Start with `guard`, through which the tensor computations of a private job run. `noise` has the secret random numbers,
and `evaluation_plan` sets the noise of evaluations. The ledger of spent privacy budget is in `fog_common.privacy`,
DP-SGD in `training.dp`, and secure aggregation in `protocols.secure`.
"""
