# Two cameras and a vibration sensor observe the same lorries. Each camera runs the first blocks of the job's model on its images, the sensor has
# separate blocks for its readings, and one model learns from all three. It needs the data sets `pictures` and `readings`, whose examples have ids
# (see `fogctl docs data`). On real boards, each source names its node: `north: {node: pi-1}`.
name: gate
method:
  name: fpl
  junction: {before: f1, init: random}
model: {name: cnn, channels: [8, 16], hidden: 64, input_shape: [1, 32, 32], classes: 4}
data:
  name: pictures
  local: true
  views:
    north: none
    south: none
    floor: {data: readings, model: {name: mlp, hidden: [64, 16], input_shape: [6]}}
train: {rounds: 20, batch_size: 32, optimizer: adam, lr: 0.002}
evaluation: {where: federated}
