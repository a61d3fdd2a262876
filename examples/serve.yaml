# Let the nodes answer requests with the model that digits.yaml has trained. See `fogctl docs serve`.
# The same as: fogctl serve digits --on tier=edge --name serve
name: serve
method: {name: serve}
model: {registry: digits, precision: float32}   # the newest version; digits:3 or digits:TAG name another
nodes: {select: {tier: [edge]}}                 # including nodes that join later
