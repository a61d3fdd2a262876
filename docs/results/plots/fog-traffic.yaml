# fogctl paper run fog-vs-fl, with one consensus turn
panels:
  - title: "Edge behind LTE"
    kind: line
    x: {label: "devices in a cluster"}
    y: {label: "traffic saved (%)"}
    series:
      "period 1":
        x: ["5", "10", "25"]
        y: [26.4, 59.2, 81.4]
      "period 2":
        x: ["5", "10", "25"]
        y: [46.0, 70.6, 87.1]
      "period 5":
        x: ["5", "10", "25"]
        y: [63.5, 76.0, 91.1]
      "paper":
        x: ["5", "25"]
        y: [80, 80]
  - title: "Edge on site"
    kind: line
    x: {label: "devices in a cluster"}
    y: {label: "traffic saved (%)"}
    series:
      "period 1":
        x: ["5", "10", "25"]
        y: [58.6, 76.7, 88.9]
      "period 2":
        x: ["5", "10", "25"]
        y: [64.3, 80.2, 91.0]
      "period 5":
        x: ["5", "10", "25"]
        y: [70.9, 80.6, 92.6]
      "paper":
        x: ["5", "25"]
        y: [80, 80]
