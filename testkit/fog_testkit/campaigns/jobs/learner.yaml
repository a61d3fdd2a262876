# A star whose trainers run a Learner with state. The server does not evaluate, so it has no Learner and asks for the first weights.
name: chaos
method: {name: fedavg}
learner: {import: "fog_testkit.campaigns.oracles.traced_learner:TracedLearner"}
train: {rounds: 12}
evaluation: {where: federated, every: 4}
