# Multi-task learning: each node gets its own linear model, and the server learns which nodes are alike.
#   fogctl demo --job examples/multi-task.yaml --nodes 6
#   fogctl sim examples/multi-task.yaml --nodes 15
name: multi-task
method: {name: fmtl, coupling: 0.1, relate_every: 5}
model: {name: mlp, hidden: []}
data: {name: digits, partition: {kind: shards, shards_per_node: 2}} # nodes that have the same digits turn out alike
train: {rounds: 30}
evaluation: {where: federated, every: 5} # each node evaluates its model on its held-out examples
seed: 7
