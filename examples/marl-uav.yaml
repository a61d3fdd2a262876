# Three UAVs learn where to fly to serve as many requests from 40 users as they can. Each trains its own network on its own node.
# For each update, 512 bytes go to the mixer and 512 come back (value decomposition).   fogctl demo --job examples/marl-uav.yaml
name: marl-uav
method:
  name: marl
  mix: vdn
  agents: 3
  environment: {name: uav}
  updates: 50
  discount: 0.9
  replay: 4000   # short, because old transitions reflect the teammates' earlier policies
  explore: {last: 0.1, over: 0.3}
model: {name: mlp, hidden: [64, 64]}
train: {rounds: 101, batch_size: 128, optimizer: adam, lr: 0.002}
