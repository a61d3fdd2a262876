# Fog learning with asynchronous sites: each cluster runs synchronous rounds of its own, and the changes of any two clusters close a round of the root.
# A slow site counts in a later round and holds up nobody. See `fogctl docs fog`.
#   fogctl demo --job examples/fog-async.yaml --nodes 9 --sites 3
name: fog-async
method: {name: fog, local_steps: 10, period: 2}
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 30, batch_size: 32, lr: 0.1}
rounds: {mode: async, buffer: 2}
evaluation: {every: 2}
nodes: {select: {tier: [thing, edge]}}
seed: 7
