# Distillation: two architectures teach each other. Each node lacks four of the ten digits, and sends only its outputs on 300 public examples.
#   fogctl demo --job examples/distill.yaml
name: distill
method: {name: distill, variant: dsfl, local_steps: 20, distill_steps: 20}
model: {name: mlp, hidden: [64]}
models:
  cameras: {select: {slots: [1, 3]}, model: {name: cnn, channels: [8, 16], hidden: 32}}
data:
  name: digits
  partition: {kind: labels, labels_per_node: 6}
  public: {rows: 300} # set aside before the rest is partitioned; their labels are not used
train: {rounds: 15, batch_size: 32, lr: 0.05, momentum: 0.5}
seed: 7
