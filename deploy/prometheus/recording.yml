# Sums that several panels and alerts need. level:metric:operation, as Prometheus recommends.
groups:
  - name: foglearn
    rules:
      - record: job_plane:fog_job_bytes:rate1m
        # rate ignores the first sample, which is all of a short job, so a new series counts in full
        expr: |
          sum by (job, plane) (
            (fog_job_bytes_total{direction="sent"} unless ignoring (instance) fog_job_bytes_total offset 1m) / 60
              and on (fleet) fog_broker_up offset 1m
            or rate(fog_job_bytes_total{direction="sent"}[1m])
          )
      - record: fleet:fog_job_bytes:rate1m
        expr: sum(rate(fog_fleet_bytes_total[1m]))
      - record: node:fog_node_power:watts
        expr: sum by (node, site) (rate(fog_node_energy_joules_total[5m]))
      - record: fleet:fog_node_power:watts
        expr: sum(rate(fog_node_energy_joules_total[5m]))
      - record: fleet:fog_ack_round_trip:p95
        expr: histogram_quantile(0.95, sum by (le) (rate(fog_ack_round_trip_seconds_bucket[5m])))
      - record: fleet:fog_round_duration:p50
        expr: histogram_quantile(0.5, sum by (le) (rate(fog_round_duration_seconds_bucket[15m])))
      - record: job:fog_wire_overhead:ratio
        expr: sum by (job) (fog_job_bytes_total{direction="sent"}) / sum by (job) (fog_job_ideal_bytes_total)
