# fogctl paper run naware-fig6 naware-fig7
panels:
  - title: "Cost by period (Fig. 6)"
    kind: line
    x: {label: "intervals between aggregations", log: true}
    y: {label: "cost per sample"}
    series:
      "network-aware":
        x: [2, 5, 10, 20, 50]
        y: [0.294, 0.197, 0.165, 0.148, 0.138]
  - title: "Accuracy by period (Fig. 6)"
    kind: line
    x: {label: "intervals between aggregations", log: true}
    y: {label: "accuracy"}
    series:
      "network-aware":
        x: [2, 5, 10, 20, 50]
        y: [0.923, 0.910, 0.892, 0.886, 0.864]
  - title: "Cost by connectivity (Fig. 7)"
    kind: line
    x: {label: "probability of a link"}
    y: {label: "cost per sample"}
    series:
      "network-aware":
        x: [0, 0.1, 0.2, 0.5, 1]
        y: [0.455, 0.372, 0.307, 0.200, 0.132]
