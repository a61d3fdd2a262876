name: serving
method: {name: serve, deadline_s: 2}
model: {registry: "m:1"}
