# As team-summed, with a mixer that has a network and a replay of its own.
name: chaos
method:
  name: marl
  mix: qmix
  mixer_width: 2
  agents: 3
  environment: {name: uav, steps: 3}
  episodes: 3
  rated_episodes: 2
  updates: 3
  target_every: 4
  replay: 30
model: {name: mlp, hidden: [4]}
train: {rounds: 20, batch_size: 8, optimizer: adam, lr: 0.05}
