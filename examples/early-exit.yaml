# A CNN with side heads after its two convolutions, where easy images can exit early. See `fogctl docs split-inference`.
# MNIST must be on the nodes, as for mnist-cnn.yaml. Afterwards `fogctl model export early-exit` measures the thresholds.
name: early-exit
method: {name: fedavg, local_steps: 100}
model:
  name: cnn
  exits: [c1, c2]
  exit_weights: [1.0, 1.0]   # the weights of the side heads' losses; the main head's is 1
  exit_holdout: 0.1          # this fraction of the training examples is held out to choose the thresholds
data: {name: mnist}
train: {rounds: 15, batch_size: 32, lr: 0.02, momentum: 0.9}
