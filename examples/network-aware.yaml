# Examples arrive at four nodes during the job, and are processed where that costs least: `fogctl demo --unequal --job FILE`.
name: network-aware
method: {name: network_aware, local_steps: 1}
model: {name: mlp, hidden: [64]}
data: {name: digits, arrive: {intervals: 12, rate: steady}}
train: {rounds: 12, batch_size: 2, lr: 0.05}
nodes: {count: 4}
privacy: {share_samples: true}
