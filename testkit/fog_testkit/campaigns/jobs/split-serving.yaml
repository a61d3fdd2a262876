name: split-serving
method: {name: serve, deadline_s: 8, helpers: 4}
model: {registry: "m:1"}
nodes: {select: {tier: [thing]}}
