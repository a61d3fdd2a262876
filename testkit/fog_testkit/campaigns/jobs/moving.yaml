# Rows that arrive at four trainers, and are processed by others in part.
name: chaos
method: {name: network_aware, local_steps: 3}
model: {name: mlp, hidden: [8]}
data: {name: digits, arrive: {intervals: 60}}
train: {rounds: 20}
privacy: {share_samples: true}
