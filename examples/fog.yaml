# Fog learning: the nodes of a cluster average among themselves, and each cluster sends one result up.
# The tree is derived from the nodes' sites and tiers, unless you set `topology`. See `fogctl docs fog`.
#   fogctl demo --job examples/fog.yaml --nodes 6 --sites 2
name: fog
method:
  name: fog
  mode: d2d # with vertical, every member sends to the head; auto chooses for each cluster by cost
  local_steps: 20
  uplink: sample # one member sends the cluster's result; with diversity, each sends a slice of it
  consensus: {graph: ring, shrink: 0.05} # enough turns to reduce the disagreement to 5 %; the remaining error is reported
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 30, batch_size: 32, lr: 0.1, momentum: 0.9}
nodes: {select: {tier: [thing, edge]}}
seed: 7
