panels:
  - title: Nodes that trained
    kind: line
    x: {label: Adaptation steps}
    y: {label: Accuracy}
    series:
      fedavg: {x: [0, 1, 5, 20], y: [0.926, 0.934, 0.944, 0.948]}
      per_fedavg, first order: {x: [0, 1, 5, 20], y: [0.921, 0.933, 0.944, 0.946]}
      ditto: {x: [0, 1, 5, 20], y: [0.948, 0.948, 0.949, 0.948]}
      fedper: {x: [0, 1, 5, 20], y: [0.929, 0.929, 0.930, 0.931]}
      training alone: {x: [0, 1, 5, 20], y: [0.903, 0.903, 0.903, 0.903]}
  - title: Nodes that never trained
    kind: line
    x: {label: Adaptation steps}
    y: {label: Accuracy}
    series:
      fedavg: {x: [0, 1, 5, 20], y: [0.891, 0.917, 0.934, 0.940]}
      per_fedavg, first order: {x: [0, 1, 5, 20], y: [0.890, 0.917, 0.928, 0.937]}
      ditto: {x: [0, 1, 5, 20], y: [0.891, 0.917, 0.934, 0.941]}
      fedper: {x: [0, 1, 5, 20], y: [0.758, 0.880, 0.900, 0.912]}
