# As tree.yaml, compressed; rounds close without slow members, so that updates return to residuals.
name: chaos
method: {name: fog, local_steps: 1}
model: {name: mlp, hidden: [8]}
train: {rounds: 14}
nodes: {select: {tier: [thing]}}
stragglers: {quorum: 0.5}
compression: {up: {ternary: 0.1}, down: {topk: 0.2}}
