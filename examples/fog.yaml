# Fog learning: the nodes of a cluster average among themselves, from neighbour to neighbour; one vector per cluster goes up.
# The tree follows from the sites and tiers that the nodes announced; `topology:` says it otherwise (docs/methods/fog.md).
#   fogctl demo --job examples/fog.yaml --agents 6 --sites 2
name: fog
method:
  name: fog
  mode: d2d # vertical: everybody sends up; auto: decided per cluster by cost, and why
  local_steps: 20
  uplink: sample # one member sends what the cluster agreed on; diversity: each sends a slice of it
  consensus: {graph: ring, shrink: 0.05} # as many turns as shrink the disagreement to 5 %; the rest is measured and reported
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 30, batch_size: 32, lr: 0.1, momentum: 0.9}
nodes: {select: {tier: [thing, edge]}}
seed: 7
