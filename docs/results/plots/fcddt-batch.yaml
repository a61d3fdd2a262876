# fogctl paper run fcddt-fig7; fogctl paper run fcddt-fig8 --seeds 1
panels:
  - title: "Batch size (Fig. 7)"
    kind: line
    x: {label: "batch size of one node", log: true}
    y: {label: "accuracy"}
    series:
      "FCDDT":
        x: [10, 25, 50, 100, 200, 400]
        y: [0.288, 0.467, 0.535, 0.562, 0.552, 0.553]
  - title: "Stragglers (Fig. 8)"
    kind: line
    x: {label: "straggler rate"}
    y: {label: "accuracy"}
    series:
      "batch 100":
        x: [0, 0.2, 0.4, 0.6, 0.8]
        y: [0.426, 0.413, 0.384, 0.301, 0.178]
      "batch 200":
        x: [0, 0.2, 0.4, 0.6, 0.8]
        y: [0.512, 0.507, 0.481, 0.420, 0.283]
      "batch 500":
        x: [0, 0.2, 0.4, 0.6, 0.8]
        y: [0.556, 0.538, 0.543, 0.508, 0.452]
      "batch 1000":
        x: [0, 0.2, 0.4, 0.6, 0.8]
        y: [0.576, 0.567, 0.564, 0.539, 0.520]
