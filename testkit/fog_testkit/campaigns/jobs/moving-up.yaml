# As moving.yaml, over a tree of clusters.
name: chaos
method: {name: fog, mode: vertical, local_steps: 3, movement: optimal}
model: {name: mlp, hidden: [8]}
data: {name: digits, arrive: {intervals: 36}}
train: {rounds: 12}
nodes: {select: {tier: [thing]}}
privacy: {share_samples: true}
