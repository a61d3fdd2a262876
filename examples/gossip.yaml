# Decentralised SGD: no server. Every node averages with its neighbours on a ring after every 10 local steps.
# If the nodes' data differs a lot, set `method.tracking: true` and `train.momentum: 0`. Gradient tracking sends twice the bytes.
#   fogctl demo --job examples/gossip.yaml --nodes 5
name: gossip
method: {name: gossip, local_steps: 10, consensus: {graph: ring, turns: 1}}
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 60, batch_size: 32, lr: 0.1, momentum: 0.9}
nodes: {select: {tier: [thing, edge]}}
evaluation: {every: 5}
seed: 7
