# Tell six activities apart from a phone's raw accelerometer and gyroscope log. har.py writes the table. See `fogctl docs time-series`.
name: activities
method: {name: fedavg, local_steps: 20}
model: {name: cnn, kernel: 5}
data:
  name: har-signals
  label: activity
  windows: {length: 128, step: 64, time: time, group: person}
train: {rounds: 15, batch_size: 32, optimizer: adam, lr: 0.001}
evaluation: {every: 5}
