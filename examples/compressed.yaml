# Compression: one weight in twenty travels, as its sign, in both directions; each node keeps the rest for later rounds.
#   fogctl demo --job examples/compressed.yaml
name: compressed
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [256]}
data: {name: digits}
train: {rounds: 30, batch_size: 32, lr: 0.05, momentum: 0.9}
compression: {up: {ternary: 0.05}} # or {quantize: 4}; down: as up
seed: 7
