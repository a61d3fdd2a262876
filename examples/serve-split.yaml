# Split the model that digits.yaml has trained between each edge node and the nodes above it (docs/methods/split-inference.md).
# The same as: fogctl serve digits --on tier=edge --cut auto --activations float16 --objective latency --name serve-split
# A model as small as this one is fastest uncut, and `auto` finds that; `cut: fc1` forces a cut.
name: serve-split
method:
  name: serve
  cut: auto               # or the blocks behind which another node goes on
  activations: float16    # as they travel
model: {registry: digits, precision: float32}
nodes: {select: {tier: [edge]}}   # the entries, which take the requests
placement: {objective: latency}   # with tier, site or names: the nodes that may help
