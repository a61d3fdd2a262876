# Predict the next 8 readings (0.16 s) of one axis of the accelerometer from the last 64 of all sensors. See `fogctl docs time-series`.
name: forecast
method: {name: fedavg, local_steps: 20}
model: {name: mlp, hidden: [128]}
data:
  name: har-signals
  label: total_acc_x
  ignore: [activity]
  windows: {length: 64, step: 16, time: time, group: person, forecast: 8}
train: {rounds: 20, batch_size: 64, optimizer: adam, lr: 0.001}
loss: mse                    # evaluated by rmse, in g like the column
evaluation: {every: 5}
