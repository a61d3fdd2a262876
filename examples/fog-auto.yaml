# Clusters form themselves from the links between the nodes, and form anew as the nodes move.
#
#   fogctl sim examples/fog-auto.yaml --nodes 12 --links mobile
name: fog-auto
method: {name: fog, local_steps: 20}
model: {name: mlp, hidden: [512]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train: {rounds: 60}
topology: auto
placement:
  objective: bytes
  hold_s: 2
  roles: {server: {tier: [cloud]}}
