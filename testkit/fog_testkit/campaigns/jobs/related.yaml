# A linear model for each node; the deadline is so short that updates are late even without a fault.
name: chaos
method: {name: fmtl, coupling: 0.5, ridge: 0.1, local_steps: 3, relate_every: 3}
model: {name: mlp, hidden: []}
train: {rounds: 14, batch_size: 4, dtype: float64}
stragglers: {quorum: 0.5, mad_factor: 0, grace_s: 0.3}
evaluation: {where: federated, every: 2}
