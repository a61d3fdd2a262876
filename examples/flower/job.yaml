# A Flower app that runs unchanged; this file is the only addition. It needs flwr. See `fogctl docs flower`.
name: flower
method: {name: fedavg}
learner:
  flower: "blobs_app.client_app:app"
  metrics: {acc: max}
nodes: {count: 3}
train: {rounds: 10}
evaluation: {where: federated}
