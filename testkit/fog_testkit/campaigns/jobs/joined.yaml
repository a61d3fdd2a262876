# One model over four sources: a junction that joins their features, and a segment behind it.
name: chaos
method: {name: fpl, junction: {before: fc2}, stages: [head], round_steps: 4, share_branches_every: 6, sources: {wait_s: 12}}
model: {name: mlp, hidden: [8, 8]}
train: {rounds: 24}
