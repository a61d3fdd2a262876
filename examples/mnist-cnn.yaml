# MNIST with a small CNN. The files train-images-idx3-ubyte[.gz] etc. must be in $FOGLEARN_DATA/mnist on every node
# (or at the path in the agent's `datasets: {mnist: PATH}`). It reaches an accuracy of 0.96 or more.
name: mnist-cnn
method: {name: fedavg, local_steps: 40}
model: {name: cnn, channels: [16, 32], hidden: 64}
data:
  name: mnist
  partition: {kind: dirichlet, alpha: 0.5}
train: {rounds: 10, batch_size: 32, lr: 0.05, momentum: 0.9}
seed: 7
