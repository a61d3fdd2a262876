# The job that schedules of faults hit: one server, four trainers.
name: chaos
method: {name: fedavg, local_steps: 5}
model: {name: mlp, hidden: [8]}
train: {rounds: 8}
