# fogctl paper run marl-agents
panels:
  - title: "Requests served"
    kind: line
    x: {label: "UAVs"}
    y: {label: "fraction served"}
    series:
      "vdn":
        x: ["2", "3", "4", "5", "6"]
        y: [0.590, 0.674, 0.718, 0.800, 0.783]
      "single":
        x: ["2", "3", "4", "5", "6"]
        y: [0.622, 0.401, 0.183, 0.211, 0.218]
      "random flight":
        x: ["2", "3", "4", "5", "6"]
        y: [0.132, 0.187, 0.244, 0.297, 0.343]
  - title: "Training time"
    kind: line
    x: {label: "UAVs"}
    y: {label: "CPU seconds"}
    series:
      "vdn":
        x: ["2", "3", "4", "5", "6"]
        y: [19, 26, 35, 39, 47]
      "single":
        x: ["2", "3", "4", "5", "6"]
        y: [10, 12, 20, 54, 204]
