# Segmentation with dict outputs, two losses and a metric from counts, trained by discs.py on images that it draws.
name: segmentation
method: {name: fedavg}
learner:
  import: "discs:Discs"
  arguments: {width: 8}
  config: {radius_weight: 0.5}
  metrics:
    iou: {goal: max, formula: intersection / union}
    radius_error: min
train: {rounds: 8}
evaluation: {where: federated}
seed: 7
