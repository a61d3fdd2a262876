# Retrains the model of digits.yaml while it is served: `fogctl loop start examples/loop/loop.yaml`.
# The serving nodes need `policy: {capture: {models: [digits]}}`; see `fogctl docs loop`.
# 500 labels are enough to train. To show a gain of ten points, the gate needs about 1 200 in all, and 2 500 for five.
# It keeps the new version meanwhile, and `fogctl loop status` says how many more labels it needs.
model: digits
trigger: {labels: 500, accuracy_below: 0.9}
gate: {promote: manual}
job:
  method: {name: fedavg, local_steps: 20}
  model: {name: mlp, hidden: [64]}
  data: {name: digits}
  train: {rounds: 20, lr: 0.05}
