# Client sampling: in each round half of the nodes train; the others get nothing and send nothing.
#   fogctl demo --job examples/sampling.yaml --nodes 6
name: sampling
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 40, batch_size: 32, lr: 0.05, momentum: 0.9}
participation: {fraction: 0.5, by: random} # or count: 3
evaluation: {where: federated} # each node evaluates the model on its held-out examples
seed: 7
