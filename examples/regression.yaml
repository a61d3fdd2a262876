# A regression: predict a year's disease progression of 442 patients from ten measurements. The data comes with scikit-learn.
name: regression
method: {name: fedavg, local_steps: 10}
model: {name: mlp, hidden: [16]}
data: {name: diabetes}
train: {rounds: 20, batch_size: 32, lr: 0.02}
loss: mse                    # evaluated by rmse, in the unit of the target, and by r2
seed: 7
