# As distilled, with predictions on public rows, of which the server takes the median.
name: chaos
method: {name: distill, variant: fedmd, local_steps: 1, public_per_round: 4}
model: {name: mlp, hidden: [8]}
loss: mse
data: {name: diabetes, public: {rows: 4}}
train: {rounds: 12}
aggregation: median
stragglers: {quorum: 0.5, mad_factor: 0, grace_s: 0.6}
