# Three UAVs; the replay holds about three rounds, so that its ring turns and its log is trimmed.
name: chaos
method:
  name: marl
  mix: vdn
  agents: 3
  environment: {name: uav, steps: 3}
  episodes: 3
  rated_episodes: 2
  updates: 3
  target_every: 4
  replay: 30
model: {name: mlp, hidden: [4]}
train: {rounds: 20, batch_size: 8, optimizer: adam, lr: 0.05}
