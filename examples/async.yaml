# Asynchronous rounds (FedBuff): updates from any three nodes close a round, so a slow node does not hold up the others. See `fogctl docs async`.
#   fogctl demo --job examples/async.yaml --nodes 6
name: async
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 60, batch_size: 32, lr: 0.1}
rounds: {mode: async, buffer: 3, max_staleness: 20, server_lr: 1.0}
evaluation: {every: 2}
seed: 7
