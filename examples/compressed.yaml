# Compression: in both directions, only the signs of the largest 5 % of the changes are sent. The rest is carried over to later rounds.
#   fogctl demo --job examples/compressed.yaml
name: compressed
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [256]}
data: {name: digits}
train: {rounds: 30, batch_size: 32, lr: 0.05, momentum: 0.9}
compression: {up: {ternary: 0.05}} # or {quantize: 4}; `down` defaults to the same codec
seed: 7
