# promtool test rules deploy/prometheus/alerts_test.yml
rule_files: [recording.yml, alerts.yml]
evaluation_interval: 15s
tests:
  - name: a coordinator and its broker go
    interval: 15s
    input_series:
      - {series: 'up{job="foglearn",instance="a"}', values: '1x4 0x20'}
      - {series: 'fog_broker_up{fleet="main"}', values: '1x4 0x20'}
    alert_rule_test:
      - {eval_time: 1m, alertname: FogCoordinatorGone, exp_alerts: []}
      - eval_time: 3m
        alertname: FogCoordinatorGone
        exp_alerts:
          - exp_labels: {severity: critical, job: foglearn, instance: a}
            exp_annotations:
              summary: The coordinator does not answer.
              description: Running jobs continue, but no task can move and fogctl gets no answers. See `systemctl status fog-coordinator`.
      - {eval_time: 1m, alertname: FogBrokerUnreachable, exp_alerts: []}
      - eval_time: 3m
        alertname: FogBrokerUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, fleet: main}
            exp_annotations:
              summary: The coordinator is not connected to its broker.
              description: If the nodes use the same broker, they may not reach each other either. `fogctl doctor` looks for the cause.

  - name: a node goes; one that left for good or was stopped wakes nobody
    interval: 15s
    input_series:
      - {series: 'fog_node_up{node="pi-1",site="home"}', values: '1x4 0x40'}
      - {series: 'fog_node_last_seen_timestamp_seconds{node="pi-1",site="home"}', values: '0 15 30 45 60x40'}
      - {series: 'fog_node_up{node="old",site="home"}', values: '0x40'}
      - {series: 'fog_node_last_seen_timestamp_seconds{node="old",site="home"}', values: '-90000x40'}
      - {series: 'fog_node_up{node="stopped",site="home"}', values: '0x40'}
      - {series: 'fog_node_stopped{node="stopped",site="home"}', values: '1x40'}
      - {series: 'fog_node_last_seen_timestamp_seconds{node="stopped",site="home"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FogNodeGone, exp_alerts: []}
      - eval_time: 5m
        alertname: FogNodeGone
        exp_alerts:
          - exp_labels: {severity: warning, node: pi-1, site: home}
            exp_annotations:
              summary: Node pi-1 (home) is gone.
              description: It sends no heartbeats. `fogctl node show pi-1` shows since when and why.

  - name: a job stalls; one that waits in the queue does not
    interval: 1m
    input_series:
      - {series: 'fog_job_progress_timestamp_seconds{job="digits"}', values: '0x30'}
      - {series: 'fog_job_round_seconds{job="digits"}', values: '2x30'}
      - {series: 'fog_job_state{job="digits",state="running"}', values: '1x30'}
      - {series: 'fog_job_progress_timestamp_seconds{job="slow"}', values: '0x30'}
      - {series: 'fog_job_round_seconds{job="slow"}', values: '90x30'}
      - {series: 'fog_job_state{job="slow",state="running"}', values: '1x30'}
      - {series: 'fog_job_progress_timestamp_seconds{job="begun"}', values: '0x30'}
      - {series: 'fog_job_state{job="begun",state="preparing"}', values: '1x30'}
      - {series: 'fog_job_progress_timestamp_seconds{job="later"}', values: '0x30'}
      - {series: 'fog_job_state{job="later",state="queued"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 5m, alertname: FogJobStalled, exp_alerts: []}
      - eval_time: 8m
        alertname: FogJobStalled
        exp_alerts:
          - exp_labels: {severity: warning, job: digits}
            exp_annotations: {summary: Job digits makes no progress., description: '`fogctl job status digits` shows what it is waiting for.'}
          - exp_labels: {severity: warning, job: begun}
            exp_annotations: {summary: Job begun makes no progress., description: '`fogctl job status begun` shows what it is waiting for.'}

  - name: a job waits for one node; that somebody is the last of a round is no news
    interval: 15s
    input_series:
      - {series: 'fog_worker_awaited{job="digits",node="pi-1"}', values: '0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1'}
      - {series: 'fog_worker_awaited{job="digits",node="pi-2"}', values: '0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0 0 1 0 0'}
      - {series: 'fog_worker_awaited{job="digits",node="pi-3"}', values: '1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0 1 1 1 0'}
      - {series: 'fog_worker_awaited{job="done",node="pi-3"}', values: '1x60'}
      - {series: 'fog_job_state{job="digits",state="running"}', values: '1x60'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FogStraggler, exp_alerts: []}
      - eval_time: 10m
        alertname: FogStraggler
        exp_alerts:
          - exp_labels: {severity: info, job: digits, node: pi-3}
            exp_annotations:
              summary: Job digits waits for node pi-3.
              description: 76.19% of the time, the other nodes have already answered. A quorum (`stragglers:`) lets rounds complete without it.

  - name: updates come late
    interval: 1m
    input_series:
      - {series: 'fog_job_refused_updates_total{job="digits",reason="late"}', values: '0+1x40'}
      - {series: 'fog_job_round{job="digits"}', values: '0+2x40'}
      - {series: 'fog_job_state{job="digits",state="running"}', values: '1x40'}
      - {series: 'fog_job_refused_updates_total{job="fine",reason="late"}', values: '0 1 1x40'}
      - {series: 'fog_job_round{job="fine"}', values: '0+2x40'}
      - {series: 'fog_job_state{job="fine",state="running"}', values: '1x40'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FogUpdatesLate, exp_alerts: []}
      - eval_time: 20m
        alertname: FogUpdatesLate
        exp_alerts:
          - exp_labels: {severity: info, job: digits}
            exp_annotations:
              summary: Updates for digits arrive late.
              description: '10 updates in ten minutes arrived after their round had ended. `stragglers: {late: accept}` counts them with less weight.'

  - name: a battery runs down
    interval: 1m
    input_series:
      - {series: 'fog_node_battery_ratio{node="pi-1",site="home"}', values: '0.25 0.22 0.18x20'}
      - {series: 'fog_node_battery_ratio{node="pi-2",site="home"}', values: '0.9x20'}
    alert_rule_test:
      - {eval_time: 3m, alertname: FogBatteryLow, exp_alerts: []}
      - eval_time: 5m
        alertname: FogBatteryLow
        exp_alerts:
          - exp_labels: {severity: warning, node: pi-1, site: home}
            exp_annotations:
              summary: The battery of pi-1 is at 18%.
              description: '`fogctl node drain pi-1` moves its tasks before it shuts down.'

  - name: a spool grows; one that is emptied does not
    interval: 1m
    input_series:
      - {series: 'fog_worker_spool_bytes{job="digits",node="pi-1"}', values: '1048576+1048576x30'}
      - {series: 'fog_worker_spool_bytes{job="digits",node="pi-2"}', values: '4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0 4096 0'}
    alert_rule_test:
      - {eval_time: 3m, alertname: FogSpoolGrowing, exp_alerts: []}
      - eval_time: 15m
        alertname: FogSpoolGrowing
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, node: pi-1}
            exp_annotations:
              summary: The spool of pi-1 for digits grows.
              description: It holds 16MiB. The root is unreachable or writes no checkpoints, so the disk of the node is filling up.

  - name: a budget is nearly spent
    interval: 1m
    input_series:
      - {series: 'fog_job_budget_used_ratio{job="digits",budget="bytes"}', values: '0.5 0.7 0.85x20'}
      - {series: 'fog_job_budget_used_ratio{job="done",budget="bytes"}', values: '1x20'}
      - {series: 'fog_job_state{job="digits",state="running"}', values: '1x20'}
      - {series: 'fog_job_state{job="done",state="finished"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 1m, alertname: FogBudgetNearlySpent, exp_alerts: []}
      - eval_time: 3m
        alertname: FogBudgetNearlySpent
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, budget: bytes}
            exp_annotations:
              summary: Job digits has used 85% of its bytes budget.
              description: At 100 % the job ends with the model of its latest checkpoint.

  - name: a job that serves has trouble; one whose clients err has none
    interval: 1m
    input_series:
      - {series: 'fog_job_state{job="digits",state="running"}', values: '1x120'}
      - {series: 'fog_job_state{job="well",state="running"}', values: '1x120'}
      - {series: 'fog_job_state{job="paused",state="paused"}', values: '1x120'}
      - {series: 'fog_serving_answering_nodes{job="digits"}', values: '2x10 0x10'}
      - {series: 'fog_serving_answering_nodes{job="paused"}', values: '0x120'}
      - {series: 'fog_serving_requests_total{job="digits",node="pi-1"}', values: '0+1000x120'}
      - {series: 'fog_serving_requests_total{job="well",node="pi-1"}', values: '0+1000x120'}
      - {series: 'fog_serving_errors_total{job="digits",reason="queue_full"}', values: '0x10 20+20x20'}
      - {series: 'fog_serving_errors_total{job="well",reason="deadline"}', values: '0+5x120'}
      - {series: 'fog_serving_errors_total{job="well",reason="bad_input"}', values: '0+500x120'}
      - {series: 'fog_serving_rows_total{job="digits",end="fallback"}', values: '0x10 200+200x30'}
      - {series: 'fog_serving_rows_total{job="digits",end="exit"}', values: '0+9000x40'}
      - {series: 'fog_serving_rows_total{job="digits",end="last"}', values: '0+800x40'}
      - {series: 'fog_serving_rows_total{job="well",end="fallback"}', values: '0+10x40'}
      - {series: 'fog_serving_rows_total{job="well",end="last"}', values: '0+990x40'}
      - {series: 'fog_rollout_state{job="digits",version="4",state="canary"}', values: '1x70 stale'}
      - {series: 'fog_rollout_state{job="digits",version="4",state="rolled_back"}', values: '_x71 1x50'}
      - {series: 'fog_rollout_state{job="well",version="2",state="done"}', values: '1x120'}
      - {series: 'fog_rollout_stuck_nodes{job="digits"}', values: '0x10 1x20'}
    alert_rule_test:
      - {eval_time: 100m, alertname: FogJobStalled, exp_alerts: []}
      - {eval_time: 12m, alertname: FogServingDown, exp_alerts: []}
      - eval_time: 15m
        alertname: FogServingDown
        exp_alerts:
          - exp_labels: {severity: critical, job: digits}
            exp_annotations:
              summary: No node is known to answer for digits.
              description: '`fogctl job status digits` shows why. Nodes that are only cut off still answer over HTTP.'
      - {eval_time: 12m, alertname: FogServingErrors, exp_alerts: []}
      - eval_time: 25m
        alertname: FogServingErrors
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, reason: queue_full}
            exp_annotations:
              summary: Over 1 % of the requests to digits end with queue_full.
              description: 'For queue_full and deadline, add nodes or send less. Otherwise see `fogctl job status digits`; `fogctl rollout MODEL --rollback` undoes a rollout.'
      - {eval_time: 15m, alertname: FogServingAlone, exp_alerts: []}
      - eval_time: 30m
        alertname: FogServingAlone
        exp_alerts:
          - exp_labels: {severity: warning, job: digits}
            exp_annotations:
              summary: Entry nodes of digits compute the whole model, because their segments do not answer.
              description: The answers are correct, but take more time or energy. `fogctl job status digits` names the nodes and the reason.
      - {eval_time: 55m, alertname: FogRolloutWaiting, exp_alerts: []}
      - eval_time: 65m
        alertname: FogRolloutWaiting
        exp_alerts:
          - exp_labels: {severity: info, job: digits, version: '4', state: canary}
            exp_annotations:
              summary: The rollout of digits has waited for an hour.
              description: '`fogctl rollout --job digits` shows what it is waiting for, such as more labels. `--promote` skips the gates, and `--abort` returns to the old version.'
      - {eval_time: 110m, alertname: FogRolloutRolledBack, exp_alerts: []}
      - eval_time: 75m
        alertname: FogRolloutRolledBack
        exp_alerts:
          - exp_labels: {severity: info, job: digits, version: '4', state: rolled_back}
            exp_annotations:
              summary: The rollout of digits was rolled back.
              description: '`fogctl rollout --job digits` shows the reason.'
      - {eval_time: 12m, alertname: FogRolloutNodesStuck, exp_alerts: []}
      - eval_time: 20m
        alertname: FogRolloutNodesStuck
        exp_alerts:
          - exp_labels: {severity: warning, job: digits}
            exp_annotations:
              summary: Nodes of digits still serve another version.
              description: '`fogctl rollout --job digits` shows why, and how to retry.'

  - name: recorded sums
    interval: 15s
    input_series:
      - {series: 'fog_job_bytes_total{job="digits",plane="up",direction="sent"}', values: '0+1500x20'}
      - {series: 'fog_job_bytes_total{job="digits",plane="cast",direction="sent"}', values: '0+3000x20'}
      - {series: 'fog_job_bytes_total{job="digits",plane="up",direction="received"}', values: '0+1500x20'}
      - {series: 'fog_job_ideal_bytes_total{job="digits"}', values: '0+4000x20'}
      - {series: 'fog_node_energy_joules_total{node="pi-1",site="home",source="measured"}', values: '0+60x20'}
      - {series: 'fog_node_energy_joules_total{node="pi-1",site="home",source="modelled"}', values: '0+15x20'}
    promql_expr_test:
      - {expr: 'job_plane:fog_job_bytes:rate1m', eval_time: 4m, exp_samples: [
          {labels: 'job_plane:fog_job_bytes:rate1m{job="digits",plane="up"}', value: 100},
          {labels: 'job_plane:fog_job_bytes:rate1m{job="digits",plane="cast"}', value: 200}]}
      - {expr: 'node:fog_node_power:watts', eval_time: 5m, exp_samples: [{labels: 'node:fog_node_power:watts{node="pi-1",site="home"}', value: 5}]}
      - {expr: 'job:fog_wire_overhead:ratio', eval_time: 4m, exp_samples: [{labels: 'job:fog_wire_overhead:ratio{job="digits"}', value: 1.125}]}

  - name: the disk of a broker's machine is full for five minutes
    interval: 1m
    input_series:
      - {series: 'fog_broker_alarm{host="10.0.0.3",resource="disk"}', values: '_x5 1x5 stale'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FogBrokerAlarm, exp_alerts: []}
      - eval_time: 8m
        alertname: FogBrokerAlarm
        exp_alerts:
          - exp_labels: {severity: critical, host: 10.0.0.3, resource: disk}
            exp_annotations:
              summary: 'RabbitMQ on 10.0.0.3 has a disk alarm.'
              description: 'The whole cluster takes no messages until that machine has more disk free. It then resumes by itself.'
      - {eval_time: 12m, alertname: FogBrokerAlarm, exp_alerts: []}

  - name: disks, journal, certificates and clocks go wrong after ten minutes
    interval: 1m
    input_series:
      - {series: 'fog_coordinator_storage_up{fleet="a"}', values: '1x9 0x30'}
      - {series: 'fog_coordinator_disk_free_bytes{fleet="a"}', values: '2e9x9 1e9x30'}
      - {series: 'fog_node_disk_free_bytes{node="a"}', values: '6e8x9 5e8x30'}
      - {series: 'fog_certificate_end_timestamp_seconds{holder="a"}', values: '2592600x40'}
      - {series: 'fog_certificate_end_timestamp_seconds{holder="broker b:8883"}', values: '2592600x40'}
      - {series: 'fog_certificate_end_timestamp_seconds{holder="operator ada"}', values: '2592600x40'}
      - {series: 'fog_certificate_end_timestamp_seconds{holder="operator bob"}', values: '3e8x40'}
      - {series: 'fog_clock_lead_seconds{node="a"}', values: '_x10 -90x30'}
      - {series: 'fog_coordinator_clock_timestamp_seconds{fleet="a"}', values: '0+60x9 700+60x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: FogJournalFailing, exp_alerts: []}
      - eval_time: 25m
        alertname: FogJournalFailing
        exp_alerts:
          - exp_labels: {severity: critical, fleet: a}
            exp_annotations:
              summary: 'The coordinator cannot write its journal or store a result.'
              description: 'Running jobs continue, but may not be able to move or end. `fogctl doctor` names the cause.'
      - {eval_time: 10m, alertname: FogCoordinatorDiskFull, exp_alerts: []}
      - eval_time: 25m
        alertname: FogCoordinatorDiskFull
        exp_alerts:
          - exp_labels: {severity: warning, fleet: a}
            exp_annotations:
              summary: 'The coordinator has less than 1 GiB of free disk.'
              description: 'Free some space, for example with `fogctl job rm` and `fogctl model rm`.'
      - {eval_time: 10m, alertname: FogNodeDiskFull, exp_alerts: []}
      - eval_time: 25m
        alertname: FogNodeDiskFull
        exp_alerts:
          - exp_labels: {severity: warning, node: a}
            exp_annotations:
              summary: 'Node a has less than 512 MiB of free disk.'
              description: 'A full disk takes neither checkpoints nor models. Free some space there, or drain the node.'
      - {eval_time: 10m, alertname: FogCertificateEnding, exp_alerts: []}
      - eval_time: 25m
        alertname: FogCertificateEnding
        exp_alerts:
          - exp_labels: {severity: warning, holder: a}
            exp_annotations:
              summary: 'The certificate of a ends within 30 days, or has ended.'
              description: 'A node renews its own while it is online, and `fogctl broker init` renews the others. See `fogctl doctor`.'
          - exp_labels: {severity: warning, holder: 'broker b:8883'}
            exp_annotations:
              summary: 'The certificate of broker b:8883 ends within 30 days, or has ended.'
              description: 'A node renews its own while it is online, and `fogctl broker init` renews the others. See `fogctl doctor`.'
          - exp_labels: {severity: warning, holder: 'operator ada'}
            exp_annotations:
              summary: 'The certificate of operator ada ends within 30 days, or has ended.'
              description: 'A node renews its own while it is online, and `fogctl broker init` renews the others. See `fogctl doctor`.'
      - {eval_time: 10m, alertname: FogNodeClockWrong, exp_alerts: []}
      - eval_time: 25m
        alertname: FogNodeClockWrong
        exp_alerts:
          - exp_labels: {severity: warning, node: a}
            exp_annotations:
              summary: 'The clocks of a and the coordinator differ by over a minute.'
              description: 'Check `timedatectl` on both. A clock that is far off makes certificates look invalid.'
      - {eval_time: 10m, alertname: FogCoordinatorClockWrong, exp_alerts: []}
      - eval_time: 25m
        alertname: FogCoordinatorClockWrong
        exp_alerts:
          - exp_labels: {severity: warning, fleet: a}
            exp_annotations:
              summary: 'The clocks of the coordinator and Prometheus differ by over a minute.'
              description: 'Check `timedatectl` on both. The coordinator dates new certificates by its clock.'

  - name: one camera stops, and another only reconnects
    interval: 1m
    input_series:
      - {series: 'fog_serving_source_live{job="washers", node="pi-1", source="belt"}', values: 1x5 0x20}
      - {series: 'fog_serving_source_live{job="washers", node="pi-2", source="belt"}', values: 1x8 0 1x15}
    alert_rule_test:
      - {eval_time: 7m, alertname: FogSourceNotLive, exp_alerts: []}
      - eval_time: 9m
        alertname: FogSourceNotLive
        exp_alerts:
          - exp_labels: {severity: critical, job: washers, node: pi-1, source: belt}
            exp_annotations:
              summary: The source belt on pi-1 does not feed washers.
              description: The model raises no alarm while it gets no input. `fogctl job status washers` gives the reason, and `fog-agent check` on the node tries the source.

  - name: events wait on one node and are then lost, while another is only busy
    interval: 1m
    input_series:
      - {series: 'fog_serving_events_connected{job="washers", node="pi-1", source="belt"}', values: 1x5 0x9 1x30}
      - {series: 'fog_serving_events_queued{job="washers", node="pi-1", source="belt"}', values: 0x5 20+20x9 0x30}
      - {series: 'fog_serving_events_dropped_total{job="washers", node="pi-1", source="belt"}', values: 0x13 7x32}
      - {series: 'fog_serving_events_connected{job="washers", node="pi-2", source="belt"}', values: 1x45}
      - {series: 'fog_serving_events_queued{job="washers", node="pi-2", source="belt"}', values: 3x45}
    alert_rule_test:
      - {eval_time: 9m, alertname: FogEventsQueued, exp_alerts: []}
      - eval_time: 13m
        alertname: FogEventsQueued
        exp_alerts:
          - exp_labels: {severity: warning, job: washers, node: pi-1, source: belt}
            exp_annotations:
              summary: The events of belt on pi-1 do not reach their broker.
              description: They wait on the disk of the node until its queue is full. `fogctl job status washers` gives the reason.
      - {eval_time: 17m, alertname: FogEventsQueued, exp_alerts: []}
      - {eval_time: 13m, alertname: FogEventsDropped, exp_alerts: []}
      - eval_time: 15m
        alertname: FogEventsDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: washers, node: pi-1, source: belt}
            exp_annotations:
              summary: Events of belt on pi-1 were lost.
              description: The queue was full, or the broker did not take them. See `fogctl job status washers`.
      - {eval_time: 40m, alertname: FogEventsDropped, exp_alerts: []}

  - name: events that were lost before the first scrape of their source
    interval: 1m
    input_series:
      - {series: fog_broker_up, values: 1x45}
      - {series: 'fog_serving_events_dropped_total{job="washers", node="pi-1", source="belt"}', values: _x20 4x25}
    alert_rule_test:
      - eval_time: 22m
        alertname: FogEventsDropped
        exp_alerts:
          - exp_labels: {severity: warning, job: washers, node: pi-1, source: belt}
            exp_annotations:
              summary: Events of belt on pi-1 were lost.
              description: The queue was full, or the broker did not take them. See `fogctl job status washers`.
      - {eval_time: 40m, alertname: FogEventsDropped, exp_alerts: []}

  - name: drift on one node
    interval: 1m
    input_series:
      - {series: 'fog_serving_drifting{job="digits", node="pi-1"}', values: 0x5 1x20}
      - {series: 'fog_serving_drifting{job="digits", node="pi-2"}', values: 0x25}
    alert_rule_test:
      - {eval_time: 8m, alertname: FogServingDrift, exp_alerts: []}
      - eval_time: 15m
        alertname: FogServingDrift
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, node: pi-1}
            exp_annotations:
              summary: The requests to digits on pi-1 have changed.
              description: Label some examples there to see whether the answers are still right, or run `fogctl drift --accept` if the change is normal. `fogctl job status digits` says more.

  - name: a drift alarm names its cause, and goes on when that changes
    interval: 1m
    input_series:
      - {series: 'fog_serving_drifting{job="digits", node="pi-1"}', values: 1x30}
      - {series: 'fog_serving_drift_cause{job="digits", node="pi-1", cause="black"}', values: 1x10 0x19}
      - {series: 'fog_serving_drift_cause{job="digits", node="pi-1", cause="frozen"}', values: 0x10 1x9 0x9}
      - {series: 'fog_serving_drift_cause{job="digits", node="pi-1", cause="stuck"}', values: 0x20 1x9}
    alert_rule_test:
      - eval_time: 8m
        alertname: FogServingDrift
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, node: pi-1}
            exp_annotations:
              summary: The requests to digits on pi-1 have changed.
              description: The camera gives black frames, so check it, its lens and the light. `fogctl job status digits` says more.
      - eval_time: 12m
        alertname: FogServingDrift
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, node: pi-1}
            exp_annotations:
              summary: The requests to digits on pi-1 have changed.
              description: The picture is frozen, so check the camera and its connection. `fogctl job status digits` says more.
      - eval_time: 22m
        alertname: FogServingDrift
        exp_alerts:
          - exp_labels: {severity: warning, job: digits, node: pi-1}
            exp_annotations:
              summary: The requests to digits on pi-1 have changed.
              description: A reading is stuck at one value, so check the sensor and its cable. `fogctl job status digits` says more.

  - name: a standby takes over, and later nobody leads
    interval: 1m
    input_series:
      - {series: 'fog_coordinator_storage_up{instance="a"}', values: '1x2 stale'}
      - {series: 'fog_coordinator_storage_up{instance="b"}', values: '_x4 1x3 stale'}
    alert_rule_test:
      - {eval_time: 3m, alertname: FogNoLeader, exp_alerts: []}
      - {eval_time: 6m, alertname: FogNoLeader, exp_alerts: []}
      - eval_time: 11m
        alertname: FogNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: 'No coordinator leads the fleet.'
              description: 'No alarm is sent until one does. Check the coordinators, their database, and the targets of Prometheus.'

  - name: a clogged pump that starts and stops is one alert, also across a takeover
    interval: 1m
    input_series:
      - {series: 'fog_machine_state{machine="pump",state="alarm"}', values: '_ 1 stale 1 stale'}
      - {series: 'fog_machine_state{machine="pump",state="unsettled"}', values: '_ _ 1 stale 1 stale'}
      - {series: 'fog_machine_in_alarm{machine="pump",instance="a"}', values: '0 1x3 stale'}
      - {series: 'fog_machine_in_alarm{machine="pump",instance="b"}', values: '_x6 1x3 0x5'}
    alert_rule_test:
      - {eval_time: 0m, alertname: FogMachineAlarm, exp_alerts: []}
      - eval_time: 1m
        alertname: FogMachineAlarm
        exp_alerts:
          - exp_labels: {severity: critical, machine: pump}
            exp_annotations:
              summary: 'pump is in alarm.'
              description: '`fogctl alarms` shows since when and why.'
      - {eval_time: 12m, alertname: FogMachineAlarm, exp_alerts: []}
    promql_expr_test:
      # it has been active since the first minute
      - expr: max(ALERTS_FOR_STATE{alertname="FogMachineAlarm"})
        eval_time: 9m
        exp_samples: [{labels: '{}', value: 60}]

  - name: a slow change pages nobody
    interval: 1m
    input_series:
      - {series: 'fog_machine_slow_change{machine="pump"}', values: '1x2'}
    alert_rule_test:
      - eval_time: 1m
        alertname: FogMachineSlowChange
        exp_alerts:
          - exp_labels: {severity: info, machine: pump}
            exp_annotations:
              summary: 'pump has slowly moved away from what was learned.'
              description: '`fogctl alarms` shows the trend.'
      - {eval_time: 12m, alertname: FogMachineSlowChange, exp_alerts: []}

  - name: an alarm alerts only once its silence has ended
    interval: 1m
    input_series:
      - {series: 'fog_machine_in_alarm{machine="pump"}', values: '1x2 stale 1x9'}
      - {series: 'fog_machine_silenced{machine="pump"}', values: '1x2 stale 1 0x8'}
    alert_rule_test:
      - {eval_time: 2m, alertname: FogMachineAlarm, exp_alerts: []}
      - {eval_time: 3m, alertname: FogMachineAlarm, exp_alerts: []}
      - eval_time: 7m
        alertname: FogMachineAlarm
        exp_alerts:
          - exp_labels: {severity: critical, machine: pump}
            exp_annotations:
              summary: 'pump is in alarm.'
              description: '`fogctl alarms` shows since when and why.'

  - name: a machine is not watched; a silenced one, and one that another node watches, wake nobody
    interval: 1m
    input_series:
      - {series: 'fog_machine_state{machine="pump",state="unknown"}', values: '1x2 stale'}
      - {series: 'fog_machine_state{machine="pump",state="unwatched"}', values: '_x3 1x9'}
      - {series: 'fog_machine_state{machine="saw",state="unwatched"}', values: '1x9'}
      - {series: 'fog_machine_silenced{machine="saw"}', values: '1x9'}
      - {series: 'fog_machine_state{machine="fan",node="pi-1",state="unknown"}', values: '1x9'}
      - {series: 'fog_machine_state{machine="fan",node="pi-2",state="normal"}', values: '1x9'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FogMachineNotWatched, exp_alerts: []}
      - eval_time: 6m
        alertname: FogMachineNotWatched
        exp_alerts:
          - exp_labels: {severity: warning, machine: pump}
            exp_annotations:
              summary: 'Nothing is known to watch pump.'
              description: 'A fault would go unnoticed. `fogctl alarms machines` gives the reason.'

  - name: messages keep failing
    interval: 1m
    input_series:
      - {series: 'fog_notifications_failing{address="1 (ntfy)"}', values: '1x9'}
      - {series: 'fog_notifications_failing{address="2 (email)"}', values: '1 1 0x7'}
    alert_rule_test:
      - {eval_time: 4m, alertname: FogNotificationsFailing, exp_alerts: []}
      - eval_time: 6m
        alertname: FogNotificationsFailing
        exp_alerts:
          - exp_labels: {severity: critical, address: 1 (ntfy)}
            exp_annotations:
              summary: 'Alarms do not reach address 1 (ntfy).'
              description: 'They wait and are retried. `fogctl status` gives the reason.'
