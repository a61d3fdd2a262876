# A CNN with side heads behind its two convolutions, at which easy pictures can end: docs/methods/early-exit.md.
# MNIST must be on the nodes, as for mnist-cnn.yaml. Afterwards `fogctl model export early-exit` measures the thresholds.
name: early-exit
method: {name: fedavg, local_steps: 100}
model:
  name: cnn
  exits: [c1, c2]
  exit_weights: [1.0, 1.0]   # of the side heads' losses, beside 1 for the main head
  exit_holdout: 0.1          # no node trains on this fraction of its training rows
data: {name: mnist}
train: {rounds: 15, batch_size: 32, lr: 0.02, momentum: 0.9}
