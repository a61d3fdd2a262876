# The task of job.yaml with an autoencoder, which needs torch on the nodes. `activities.py autoencoder.yaml` runs it.
name: har-autoencoder
method: {name: fedavg, local_steps: 50}
model: {name: autoencoder, hidden: [32], bottleneck: 8}
loss: reconstruction
data:
  name: har-normal
  windows: {length: 128, step: 64, time: time, group: person}
  ignore: [activity]
train: {rounds: 6, batch_size: 32, optimizer: adam, lr: 0.002}
evaluation: {where: federated, every: 3, false_alarms: 0.05}
