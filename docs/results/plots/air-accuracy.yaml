panels:
  - title: By SNR, with cutoff 0.1
    kind: line
    x: {label: "SNR, dB"}
    y: {label: Accuracy}
    series:
      over the air: {x: [-40, -30, -20, -10, 0, 10, 20], y: [0.452, 0.868, 0.897, 0.898, 0.899, 0.899, 0.899]}
      digital: {x: [-40, 20], y: [0.9, 0.9]}
  - title: By cutoff, at −20 dB
    kind: line
    x: {label: Cutoff}
    y: {label: Accuracy}
    series:
      over the air: {x: [0, 0.1, 1, 3], y: [0.881, 0.897, 0.892, 0.866]}
      digital: {x: [0, 3], y: [0.9, 0.9]}
