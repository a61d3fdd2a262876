# Decomposed training, with the cut and placement chosen from the speeds of nodes and links. `fogctl plan examples/fcddt-auto.yaml` shows the choice.
name: fcddt-auto
method: {name: fcddt, cut: auto, round_steps: 20}
model: {name: cnn}
data: {name: digits}
train: {rounds: 15, batch_size: 32, lr: 0.05, momentum: 0.9}
placement: {objective: latency}
seed: 7
