# Find unusual windows in the signals of phones, without labels. activities.py makes the data and runs this job. See `fogctl docs anomalies`.
name: har-anomalies
method: {name: fedavg}
model: {name: kmeans}
data:
  name: har-normal
  windows: {length: 128, step: 64, time: time, group: person}
  ignore: [activity]
evaluation: {where: federated, false_alarms: 0.05}
