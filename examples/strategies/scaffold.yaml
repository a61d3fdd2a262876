# SCAFFOLD needs both sides: a Strategy on the server and a Learner on the nodes, both from scaffold.py.
name: scaffold
method: {name: fedavg}
strategy: {import: "scaffold:Scaffold"}
learner: {import: "scaffold:ScaffoldLearner", metrics: {accuracy: max}}
train: {rounds: 20}
evaluation: {where: federated}
seed: 7
