# The built-in model and training loop, with the server's step from fedadagrad.py.
name: fedadagrad
method: {name: fedavg}
strategy: {import: "fedadagrad:FedAdagrad", arguments: {lr: 0.05}}
model: {name: mlp}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 20}
seed: 7
