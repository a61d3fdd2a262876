# fogctl paper run split-inference --live: alexnet. The live figures for int8 come from a second run.
panels:
  - title: LAN
    kind: bar
    x: {label: placement or cut}
    y: {label: "latency, ms"}
    series:
      simulated:
        x: ["device only", "edge only", "cloud only", "c1, float32", "c1, int8", "c2, int8", "c4, int8"]
        y: [87.5, 20.4, 32.0, 30.4, 29.2, 64.3, 86.5]
      live:
        x: ["device only", "edge only", "cloud only", "c1, float32", "c1, int8", "c2, int8", "c4, int8"]
        y: [114, 39, 49, 57, 54, 82, 109]
  - title: WiFi
    kind: bar
    x: {label: placement or cut}
    y: {label: "latency, ms"}
    series:
      simulated:
        x: ["device only", "edge only", "cloud only", "c1, float32", "c1, int8", "c2, int8", "c4, int8"]
        y: [87.5, 36.8, 48.5, 85.6, 48.6, 76.3, 95.5]
      live:
        x: ["device only", "edge only", "cloud only", "c1, float32", "c1, int8", "c2, int8", "c4, int8"]
        y: [108, 53, 63, 107, 72, 92, 113]
  - title: LTE
    kind: bar
    x: {label: placement or cut}
    y: {label: "latency, ms"}
    series:
      simulated:
        x: ["device only", "edge only", "cloud only", "c1, float32", "c1, int8", "c2, int8", "c4, int8"]
        y: [87.5, 139.1, 150.8, 317.9, 160.9, 163.6, 172.8]
      live:
        x: ["device only", "edge only", "cloud only", "c1, float32", "c1, int8", "c2, int8", "c4, int8"]
        y: [110, 156, 165, 341, 193, 193, 201]
