# Each trainer has a head of its own, and late updates count.
name: chaos
method: {name: fedper, local_steps: 5}
model: {name: mlp, hidden: [8]}
train: {rounds: 12}
stragglers: {quorum: 0.5, mad_factor: 0, grace_s: 0.3, late: accept}
evaluation: {where: federated, every: 4}
adaptation: {steps: [0]}
