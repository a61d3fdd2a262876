# The coordinator of compose.yaml.
fleet: main
broker: {host: 127.0.0.1, port: 1883}
state_dir: /var/lib/foglearn
# This fleet is open: every node is what it says. For other machines than this one add `nodes:` and `operators:` (docs/how-to/coordinator.md).
metrics: {host: 127.0.0.1, port: 9464}
