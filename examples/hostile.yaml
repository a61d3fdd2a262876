# Robust aggregation: the median of each value barely moves, as long as fewer than half of the nodes are broken or hostile.
name: hostile
method: {name: fedavg, local_steps: 10}
model: {name: mlp, hidden: [64]}
data: {name: digits}
train: {rounds: 30, batch_size: 32, lr: 0.1}
aggregation: {rule: median, strikes: 3}   # a node is excluded after 3 invalid updates
