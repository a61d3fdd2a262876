# fogctl paper run fcddt-table4
panels:
  - title: "The paper"
    kind: line
    x: {label: "nodes"}
    y: {label: "mean delay (µs)"}
    series:
      "FCDDT":
        x: [4, 7, 10, 12, 15, 18]
        y: [49, 52, 56, 62, 66, 71]
      "FL":
        x: [4, 7, 10, 12, 15, 18]
        y: [52, 56, 63, 69, 77, 84]
      "CC":
        x: [4, 7, 10, 12, 15, 18]
        y: [57, 65, 75, 83, 89, 96]
  - title: "Ours, 1 Gbit/s"
    kind: line
    x: {label: "nodes"}
    y: {label: "mean delay (µs)"}
    series:
      "FCDDT":
        x: [4, 7, 10, 12, 15, 18]
        y: [43.87, 44.10, 44.18, 44.56, 44.67, 45.30]
      "FL":
        x: [4, 7, 10, 12, 15, 18]
        y: [44.29, 44.49, 44.58, 45.15, 45.44, 45.76]
      "CC":
        x: [4, 7, 10, 12, 15, 18]
        y: [48.78, 48.85, 48.76, 50.19, 50.89, 52.69]
  - title: "Ours, 20 % base load"
    kind: line
    x: {label: "nodes"}
    y: {label: "mean delay (ms)"}
    series:
      "FCDDT":
        x: [4, 7, 10, 12, 15, 18]
        y: [38.5, 39.9, 38.2, 39.1, 39.3, 39.5]
      "FL":
        x: [4, 7, 10, 12, 15, 18]
        y: [39.0, 40.8, 38.8, 39.9, 40.0, 40.4]
      "CC":
        x: [4, 7, 10, 12, 15, 18]
        y: [43.1, 45.0, 43.4, 44.8, 45.6, 46.4]
