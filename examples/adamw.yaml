# A typical training recipe: AdamW, a cosine schedule with warm-up, two epochs a round, clipping and label smoothing.
#   fogctl sim examples/adamw.yaml --nodes 4
name: adamw
method: {name: fedavg}
model: {name: mlp, hidden: [64]}
data: {name: digits, partition: {kind: dirichlet, alpha: 0.5}}
train:
  rounds: 20
  local_epochs: 2 # a node with more examples takes more steps
  optimizer: adamw
  lr: 0.01
  weight_decay: 0.01
  schedule: {kind: cosine, warmup_rounds: 2}
  clip_norm: 1.0
  class_weights: balanced # weighted by the class frequencies on each node
  label_smoothing: 0.05
evaluation: {metrics: [macro_f1, accuracy]}
seed: 7
