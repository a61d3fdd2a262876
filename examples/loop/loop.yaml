# Retrains the model of digits.yaml while it is served: `fogctl loop start examples/loop/loop.yaml`.
# The serving nodes need `policy: {capture: {models: [digits]}}`; see `fogctl docs loop`.
model: digits
trigger: {labels: 500, accuracy_below: 0.9}
gate: {promote: manual}
job:
  method: {name: fedavg, local_steps: 20}
  model: {name: mlp, hidden: [64]}
  data: {name: digits}
  train: {rounds: 20, lr: 0.05}
