# Asynchronous rounds: any two of four trainers close one.
name: chaos
method: {name: fedavg, local_steps: 5}
model: {name: mlp, hidden: [8]}
train: {rounds: 40}
rounds: {mode: async, buffer: 2, max_staleness: 5, server_lr: 0.8}
