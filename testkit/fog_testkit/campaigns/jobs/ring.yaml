# As star.yaml, without a server.
name: chaos
method: {name: gossip, local_steps: 1, consensus: {graph: ring, turns: 2, stall_s: 20}}
model: {name: mlp, hidden: [8]}
train: {rounds: 8}
