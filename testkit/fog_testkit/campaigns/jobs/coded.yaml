# As star.yaml with compression; the deadline is so short that updates are late even without a fault.
name: chaos
method: {name: fedavg, local_steps: 5}
model: {name: mlp, hidden: [8]}
train: {rounds: 20}
stragglers: {quorum: 0.5, mad_factor: 0, grace_s: 0.3}
compression: {up: {ternary: 0.1}}
