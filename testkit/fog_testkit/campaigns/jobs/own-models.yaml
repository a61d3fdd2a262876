# Each trainer has a model of its own; one is held out. The deadline is so short that updates are late even without a fault.
name: chaos
method: {name: ditto, local_steps: 5}
model: {name: mlp, hidden: [8]}
train: {rounds: 12}
stragglers: {quorum: 0.7, mad_factor: 0, grace_s: 0.3}
evaluation: {where: federated, every: 4}
adaptation: {held_out: 1, steps: [0, 5]}
