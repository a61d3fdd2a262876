# FedProx (Li et al. 2020): the term mu/2 |w - w_round|^2 keeps the models of nodes with different data from drifting apart.
name: fedprox
method: {name: fedavg, local_steps: 20, prox_mu: 0.1}
model: {name: mlp, hidden: [64]}
data:
  name: digits
  partition: {kind: dirichlet, alpha: 0.1}
train: {rounds: 40, batch_size: 32, lr: 0.1, momentum: 0.5}
seed: 7
