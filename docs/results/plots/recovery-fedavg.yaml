panels:
  - title: FedAvg
    kind: bar
    y: {label: "seconds to recover, worse of two runs"}
    series:
      worst:
        x:
          - coordinator killed (1 s)
          - coordinator killed, clock 10 min off
          - agent gets SIGTERM (4 s)
          - server's agent gets SIGTERM (6 s)
          - server's node drained (5 s)
          - link slowed to 20 kB/s (3 s)
          - worker killed
          - link reset
          - server's worker killed
          - agent killed (1 s)
          - agent killed, clock 10 min behind
          - server's agent killed, clock 10 min ahead
          - broker killed (1 s)
          - disk full on a node (3 s)
          - disk full on the server's node (3 s)
          - node loses power (5 s)
          - link passes nothing (5 s)
          - link cut (3 s)
          - link half open (3 s)
          - server's node loses power (5 s)
          - node offline and restarted (20 s)
          - node frozen (15 s)
          - server's node loses power (30 s)
          - server's node frozen (25 s)
        y: [0.0, 0.0, 0.1, 0.1, 0.1, 1.0, 1.8, 2.0, 2.1, 2.4, 2.6, 2.7, 3.3, 4.0, 4.0, 5.0, 5.0, 6.0, 6.0, 6.5, 10.5, 11.6, 16.9, 16.9]
