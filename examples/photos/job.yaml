# A convolutional network on JPEGs, trained by the PyTorch code in federated.py.
name: photos
method: {name: fedavg}
learner:
  import: "federated:learner"
  arguments:
    data: null   # null: drawn samples. Or the name of each node's folder with train/CLASS/*.jpg and test/CLASS/*.jpg
    epochs: 10   # the length of the cosine schedule; keep it equal to train.rounds
  metrics: {macro_f1: max, accuracy: max}
train: {rounds: 10}
evaluation: {where: federated}
seed: 7
