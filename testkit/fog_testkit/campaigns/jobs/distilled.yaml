# Each trainer keeps a model of its own and sends outputs; the deadline is so short that some are late even without a fault.
name: chaos
method: {name: distill, variant: fd, local_steps: 1}
model: {name: mlp, hidden: [8]}
train: {rounds: 12}
stragglers: {quorum: 0.5, mad_factor: 0, grace_s: 0.6}
