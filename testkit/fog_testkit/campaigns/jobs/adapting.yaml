# Two nodes train, and two are held out; all adapt the result.
name: chaos
method: {name: per_fedavg, local_steps: 5}
model: {name: mlp, hidden: [8]}
train: {rounds: 8}
evaluation: {where: federated, every: 4}
adaptation: {held_out: 2, steps: [0, 5]}
