panels:
  - title: Time to start
    kind: line
    x: {label: Nodes}
    y: {label: Seconds}
    series:
      all online after a start: {x: [250, 1000, 2500, 5000], y: [1.3, 1.6, 3.3, 7.2]}
      from submitting until all train: {x: [250, 1000, 2500, 5000], y: [0.63, 2, 4, 7.4]}
      all online after kill -9 during a job: {x: [250, 1000, 2500, 5000], y: [2.1, 3.1, 4.2, 8.1]}
  - title: The coordinator's memory
    kind: line
    x: {label: Nodes}
    y: {label: MB}
    series:
      memory without a job: {x: [250, 1000, 2500, 5000], y: [68, 81, 106, 146]}
      memory with a job on all nodes: {x: [250, 1000, 2500, 5000], y: [74, 97, 148, 222]}
