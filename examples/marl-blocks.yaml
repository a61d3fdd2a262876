# Three links learn to share three resource blocks. With `mix: independent` each takes its best block, and they collide.
#   fogctl sim examples/marl-blocks.yaml --local
name: marl-blocks
method:
  name: marl
  mix: vdn
  agents: 3
  environment: {name: blocks}
  discount: 0.5
  replay: 2000
  explore: {last: 0.02, over: 0.3}
model: {name: mlp, hidden: [64, 64]}
train: {rounds: 41, batch_size: 128, optimizer: adam, lr: 0.001}
