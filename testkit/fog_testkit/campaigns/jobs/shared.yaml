# Each trainer gives a sample of its rows to those to which it consents.
name: chaos
method: {name: fedavg, local_steps: 1}
model: {name: mlp, hidden: [8]}
data: {name: digits, shared: {part: 0.1}}
train: {rounds: 40}
privacy: {share_samples: true}
