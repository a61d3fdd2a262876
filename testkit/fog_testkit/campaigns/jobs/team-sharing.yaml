# As team-summed, but each agent learns alone, and their networks are averaged.
name: chaos
method:
  name: marl
  mix: team
  share: true
  agents: 3
  environment: {name: uav, steps: 3}
  episodes: 3
  rated_episodes: 2
  updates: 3
  target_every: 4
  replay: 30
model: {name: mlp, hidden: [4]}
train: {rounds: 20, batch_size: 8, optimizer: adam, lr: 0.05}
