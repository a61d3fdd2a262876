panels:
  - title: fpl with three sources
    kind: bar
    y: {label: "seconds to recover, worse of two runs"}
    series:
      worst:
        x:
          - coordinator killed (1 s)
          - junction's node drained (5 s)
          - source's worker killed
          - junction's worker killed
          - broker killed (1 s)
          - source loses power (3 s)
          - source's link cut (3 s)
          - source loses power (15 s)
          - junction's node loses power (30 s)
        y: [0.1, 0.1, 1.9, 2.4, 3.3, 5.3, 6.4, 7.9, 16.8]
