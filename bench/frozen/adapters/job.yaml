# The reference for examples/lora: the same trained tensors and optimiser, without a base.
name: adapters
method: {name: fedavg}
learner:
  import: "adapters:learner"
  metrics: {accuracy: max, macro_f1: max}
train: {rounds: 3}
evaluation: {where: federated}
seed: 7
