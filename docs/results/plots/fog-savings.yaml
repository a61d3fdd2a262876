# fogctl paper run fog-vs-fl, without the configurations with LTE between devices
panels:
  - title: "Edge behind LTE"
    kind: scatter
    x: {label: "traffic above the devices saved (%)"}
    y: {label: "device energy saved (%)"}
    series:
      "WiFi between devices":
        x: [26.4, 46.0, 63.5, -53.5, 0.6, 45.2, 59.2, 70.6, 76.0, 21.2, 51.9, 68.8, 81.4, 87.1, 91.1, 66.2, 79.1, 88.0]
        y: [-35.2, -46.9, -45.6, -86.3, -103.9, -102.5, -47.5, -56.7, -81.6, -94.6, -100.8, -129.1, -75.7, -77.3, -70.8, -117.4, -124.6, -120.7]
      "Ethernet between devices":
        x: [26.4, 46.0, 63.5, -53.5, 0.6, 45.2, 59.2, 70.6, 76.0, 21.2, 51.9, 68.8, 81.4, 87.1, 91.1, 66.2, 79.1, 88.0]
        y: [10.0, 4.4, 6.3, 4.5, -0.9, 1.6, 10.2, 7.1, -5.1, 9.3, 9.6, 0.4, 12.4, 14.0, 18.3, 13.7, 14.2, 17.5]
      "the paper's claim":
        x: [80]
        y: [50]
        labels: [paper]
  - title: "Edge on site"
    kind: scatter
    x: {label: "traffic above the devices saved (%)"}
    y: {label: "device energy saved (%)"}
    series:
      "WiFi between devices":
        x: [58.6, 64.3, 70.9, 58.6, 64.3, 70.9, 76.7, 80.2, 80.6, 78.2, 82.3, 83.0, 88.9, 91.0, 92.6, 90.0, 91.7, 93.0]
        y: [77.9, 75.3, 75.2, 48.0, 41.3, 40.9, 75.7, 73.5, 68.4, 47.3, 44.3, 34.9, 72.4, 71.7, 72.6, 45.9, 42.9, 43.4]
      "Ethernet between devices":
        x: [58.6, 64.3, 70.9, 58.6, 64.3, 70.9, 76.7, 80.2, 80.6, 78.2, 82.3, 83.0, 88.9, 91.0, 92.6, 90.0, 91.7, 93.0]
        y: [98.2, 97.9, 97.9, 96.2, 95.7, 95.6, 98.1, 97.9, 97.5, 96.3, 96.0, 95.4, 98.1, 98.1, 98.1, 96.4, 96.2, 96.2]
      "the paper's claim":
        x: [80]
        y: [50]
        labels: [paper]
