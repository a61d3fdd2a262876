# Split the model that digits.yaml has trained between each edge node and the nodes above it. See `fogctl docs split-inference`.
# The same as: fogctl serve digits --on tier=edge --cut auto --activations float16 --objective latency --name serve-split
# A model as small as this one is fastest uncut, and `auto` finds that; `cut: fc1` forces a cut.
name: serve-split
method:
  name: serve
  cut: auto               # or the blocks after which the next node takes over
  activations: float16    # the codec for activations that cross the cut
model: {registry: digits, precision: float32}
nodes: {select: {tier: [edge]}}   # the entry nodes, which receive the requests
placement: {objective: latency}   # add tier, site or names to choose the helpers
