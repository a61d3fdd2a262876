# The coordinator of compose.yaml.
fleet: main
broker: {host: 127.0.0.1, port: 1883}
state_dir: /var/lib/foglearn
# This fleet is open: it admits every node. Before other machines connect, add `nodes:` and `operators:` (see `fogctl docs coordinator`).
metrics: {host: 127.0.0.1, port: 9464}
