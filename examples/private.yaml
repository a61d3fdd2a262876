# The server learns only the sum of the updates, and the model tells little about any one row. The nodes need the extra `privacy`.
name: private
method: {name: fedavg, local_steps: 5}
model: {name: mlp, hidden: [32]}
data: {name: digits}
train: {rounds: 10, batch_size: 96, lr: 1.0}   # noise calls for large batches and few steps
evaluation: {where: federated, every: 10}      # a noisy accuracy on each node's held-out rows; fewer evaluations have smaller error bars
nodes: {count: 3}
privacy:
  secure_aggregation: true
  dp: {epsilon: 3, delta: 1.0e-5, clip: 1.0}
