# Logistic regression with scikit-learn, trained by linear.py. No node needs torch.
name: sklearn
method: {name: fedavg}
learner:
  import: "linear:Linear"
  arguments:
    data: null   # null: scikit-learn's digits. Or the name of each node's folder with rows.npz: x (rows x features) and y (classes from 0)
    features: 64
    classes: 10
  metrics: {accuracy: max, macro_f1: max}
train: {rounds: 10}
evaluation: {where: federated}
seed: 7
