# fogctl paper run marl-starts
panels:
  - title: "Adapting to an unseen layout"
    kind: line
    x: {label: "updates on the new layout"}
    y: {label: "fraction served"}
    series:
      "pre-trained":
        x: [0, 30, 60, 90, 120, 150]
        y: [0.311, 0.355, 0.431, 0.474, 0.498, 0.514]
      "meta-learned":
        x: [0, 30, 60, 90, 120, 150]
        y: [0.232, 0.336, 0.399, 0.435, 0.472, 0.487]
      "random":
        x: [0, 30, 60, 90, 120, 150]
        y: [0.134, 0.161, 0.233, 0.329, 0.407, 0.433]
