# Fog learning with periods: nodes that seldom speak to the cloud, and large blocks that seldom travel.
# Each cluster runs two rounds of its own for each round above it. fc1, 4160 of the model's 4810 parameters, is averaged in every fourth
# round (and the last); in between each node keeps its own. Rounds in between are rated with fc1 of the last such round.
#   fogctl sim examples/fog-periods.yaml --topology fleet.yaml --links fog        (docs/methods/fog.md)
name: fog-periods
method:
  name: fog
  mode: vertical
  local_steps: 10
  period: [2] # of the lowest inner nodes; a second number would be that of the layer above them
  deep: [fc1]
  deep_every: 4
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 16, batch_size: 32, lr: 0.1}
nodes: {select: {tier: [thing, edge]}}
evaluation: {every: 4}
seed: 7
