# Personalised models: the nodes train a shared model that one step adapts to each node's data. One node never trains, and stands in for a new node.
#   fogctl demo --job examples/personal.yaml
name: personal
method: {name: per_fedavg, adapt_lr: 0.1} # or {name: ditto, pull: 0.1}, {name: fedper}, {name: fedavg}
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.3}}
train: {rounds: 20, batch_size: 32, lr: 0.1}
evaluation: {where: federated, holdout: 0.3} # each node evaluates its model on its held-out examples
adaptation: {held_out: 1, steps: [0, 1, 5, 20]}
seed: 7
