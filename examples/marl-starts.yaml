# Three UAVs train on 24 layouts of users, and each meta-learns initial weights for new layouts (Reptile). See `fogctl docs multi-agent`.
# The result is three sets of initial weights.   fogctl sim examples/marl-starts.yaml --local --out .
name: marl-starts
method:
  name: marl
  mix: vdn
  agents: 3
  environment: {name: uav}
  layouts: 24
  meta: {rounds: 6, step: 0.1}
  episodes: 32
  updates: 30
  discount: 0.8
  target_every: 5
model: {name: mlp, hidden: [64, 64]}
train: {rounds: 144, batch_size: 128, optimizer: adam, lr: 0.01}
