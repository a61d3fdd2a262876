# A classifier for a CSV file with a header line, trained by table.py. Every fifth row is held out for evaluation.
name: table
method: {name: fedavg}
learner:
  import: "table:learner"
  arguments:
    data: null   # null: the made-up pump readings in sample.csv. Or the name of each node's CSV file, or folder of such files
    features: [temperature, vibration, pressure, rpm]
    label: state
    classes: [ok, worn, blocked]
  metrics: {macro_f1: max, accuracy: max}
train: {rounds: 15}
evaluation: {where: federated}
seed: 7
