# classify.yaml on the windows that come with UCI HAR, for a comparison. It needs the data set uci-har. See `fogctl docs time-series`.
name: ready-made
method: {name: fedavg, local_steps: 20}
model: {name: cnn, kernel: 5}
data: {name: uci-har}
train: {rounds: 15, batch_size: 32, optimizer: adam, lr: 0.001}
evaluation: {every: 5}
