# Five cameras see the same digits, each in a different way. Each runs the first blocks on its own images, a junction layer learns how to weight
# them, and the rest of the model runs once. `fogctl demo --job examples/fpl.yaml` runs it on this machine.
name: fpl
method:
  name: fpl
  junction: {before: f1}
  round_steps: 20
  sources: {wait_s: 10}
model: {name: cnn, channels: [8, 16], hidden: 64}
data:
  name: digits
  views:
    blurred: gaussian_blur
    erased: random_erasure
    mirrored: horizontal_flip
    upside-down: vertical_flip
    cropped: random_crop
train: {rounds: 20, batch_size: 32, optimizer: adam, lr: 0.002}
