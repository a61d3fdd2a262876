# Fog learning with periods: clusters rarely contact the cloud, and large blocks are rarely sent. See `fogctl docs fog`.
# Each cluster runs two rounds for each round above it. The block fc1, which has 4160 of the model's 4810 parameters, is averaged only in every
# fourth round and in the last. In between, each node keeps its own fc1, and evaluation uses the most recent average.
#   fogctl sim examples/fog-periods.yaml --topology fleet.yaml --links fog
name: fog-periods
method:
  name: fog
  mode: vertical
  local_steps: 10
  period: [2] # for the lowest cluster heads; a second number would apply to the layer above them
  deep: [fc1]
  deep_every: 4
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 16, batch_size: 32, lr: 0.1}
nodes: {select: {tier: [thing, edge]}}
evaluation: {every: 4}
seed: 7
