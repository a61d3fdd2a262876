# As star.yaml, over a tree of clusters.
name: chaos
method: {name: fog, local_steps: 1}
model: {name: mlp, hidden: [8]}
train: {rounds: 8}
nodes: {select: {tier: [thing]}}
