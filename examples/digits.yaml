# The default job of `fogctl demo`: scikit-learn's 8x8 handwritten digits, nothing to download.
name: digits
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [64]}
data:
  name: digits
  partition: {kind: dirichlet, alpha: 0.5}   # every node sees the digits in different proportions
train: {rounds: 30, batch_size: 32, lr: 0.1, momentum: 0.9}
seed: 7
