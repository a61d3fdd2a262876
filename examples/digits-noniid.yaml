# Non-IID data: each node holds about two of the ten digits. A round may close once 3 of 4 nodes (or 4 of 5) have answered.
name: digits-noniid
method: {name: fedavg, local_steps: 10}
model: {name: mlp, hidden: [64]}
data:
  name: digits
  partition: {kind: shards, shards_per_node: 2}
train: {rounds: 60, batch_size: 32, lr: 0.05, momentum: 0.5}
stragglers:
  quorum: 0.8        # the fraction of live nodes, rounded down, after which the adaptive deadline applies
  late: accept       # a late update still counts, with a lower weight
seed: 7
