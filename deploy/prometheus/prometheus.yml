# Prometheus for a foglearn fleet: one target, the coordinator, which knows all nodes.
# Check: promtool check config deploy/prometheus/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - recording.yml
  - alerts.yml

scrape_configs:
  - job_name: foglearn
    # our series have a label `job` of their own, the training job; without this Prometheus renames it to exported_job
    honor_labels: true
    static_configs:
      # add a standby here too: it has no series until it leads
      - targets: ["127.0.0.1:9464"]
    relabel_configs:
      - target_label: fleet
        replacement: main

  # Nodes whose agents serve their own metrics (`metrics_port` in the agent's configuration) and that this machine can reach, e.g. over a
  # tunnel: the same names, so do not sum them with those of the coordinator.
  # - job_name: agents
  #   honor_labels: true
  #   static_configs: [{targets: ["127.0.0.1:9465"]}]
  #   relabel_configs: [{target_label: fleet, replacement: main}]
