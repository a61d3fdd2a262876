# An accelerometer and a gyroscope on one body: two sources whose readings have different shapes, one model that tells walking from sitting.
# It needs the data set uci-har. See `fogctl docs federated-methods`.
name: sensors
method:
  name: fpl
  junction: {before: head, init: random}
model: {name: mlp, hidden: [64]}
data:
  name: uci-har
  views:
    accelerometer: {channels: [0, 1, 2, 6, 7, 8]}
    gyroscope: {channels: [3, 4, 5]}
train: {rounds: 15, batch_size: 64, optimizer: adam, lr: 0.001}
