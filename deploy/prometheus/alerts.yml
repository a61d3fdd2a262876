# What an operator wants to be told. Tests: promtool test rules deploy/prometheus/alerts_test.yml
groups:
  - name: foglearn
    rules:
      - alert: FogCoordinatorGone
        expr: up{job="foglearn"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The coordinator does not answer.
          description: Running jobs continue, but no task can move and fogctl gets no answers. See `systemctl status fog-coordinator`.

      - alert: FogNoLeader
        # a standby answers too, but only a leader has this series; of several fleets, name each in a rule of its own
        expr: absent(fog_coordinator_storage_up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'No coordinator leads the fleet.'
          description: 'No alarm is sent until one does. Check the coordinators, their database, and the targets of Prometheus.'

      - alert: FogBrokerUnreachable
        expr: fog_broker_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The coordinator is not connected to its broker.
          description: If the nodes use the same broker, they may not reach each other either. `fogctl doctor` looks for the cause.

      - alert: FogBrokerAlarm
        expr: fog_broker_alarm == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'RabbitMQ on {{ $labels.host }} has a {{ $labels.resource }} alarm.'
          description: 'The whole cluster takes no messages until that machine has more {{ $labels.resource }} free. It then resumes by itself.'

      - alert: FogNodeGone
        # not for nodes that were stopped in order, or have been away for more than a day: those were taken away
        expr: fog_node_up == 0 and on (node, site) (time() - fog_node_last_seen_timestamp_seconds < 86400) unless fog_node_stopped
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} ({{ $labels.site }}) is gone.'
          description: 'It sends no heartbeats. `fogctl node show {{ $labels.node }}` shows since when and why.'

      - alert: FogJournalFailing
        expr: fog_coordinator_storage_up == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The coordinator cannot write its journal or store a result.'
          description: 'Running jobs continue, but may not be able to move or end. `fogctl doctor` names the cause.'

      - alert: FogCoordinatorDiskFull
        expr: fog_coordinator_disk_free_bytes < 2^30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The coordinator has less than 1 GiB of free disk.'
          description: 'Free some space, for example with `fogctl job rm` and `fogctl model rm`.'

      - alert: FogNodeDiskFull
        expr: fog_node_disk_free_bytes < 2^29
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Node {{ $labels.node }} has less than 512 MiB of free disk.'
          description: 'A full disk takes neither checkpoints nor models. Free some space there, or drain the node.'

      - alert: FogCertificateEnding
        expr: fog_certificate_end_timestamp_seconds - time() < 30 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The certificate of {{ $labels.holder }} ends within 30 days, or has ended.'
          description: 'A node renews its own while it is online, and `fogctl broker init` renews the others. See `fogctl doctor`.'

      - alert: FogNodeClockWrong
        expr: abs(fog_clock_lead_seconds) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The clocks of {{ $labels.node }} and the coordinator differ by over a minute.'
          description: 'Check `timedatectl` on both. A clock that is far off makes certificates look invalid.'

      - alert: FogCoordinatorClockWrong
        expr: abs(fog_coordinator_clock_timestamp_seconds - timestamp(fog_coordinator_clock_timestamp_seconds)) > 60
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The clocks of the coordinator and Prometheus differ by over a minute.'
          description: 'Check `timedatectl` on both. The coordinator dates new certificates by its clock.'

      - alert: FogJobStalled
        # ten times the last round, and five minutes at least
        expr: |
          (time() - fog_job_progress_timestamp_seconds) > clamp_min(10 * (fog_job_round_seconds or fog_job_progress_timestamp_seconds * 0), 300)
            and on (job) fog_job_state{state=~"running|preparing"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'Job {{ $labels.job }} makes no progress.'
          description: '`fogctl job status {{ $labels.job }}` shows what it is waiting for.'

      - alert: FogStraggler
        # the root says whom it waits for: most of the time the same node, while others have answered
        expr: avg_over_time(fog_worker_awaited[5m]) > 0.5 and on (job) fog_job_state{state="running"} == 1
        for: 5m
        labels: {severity: info}
        annotations:
          summary: 'Job {{ $labels.job }} waits for node {{ $labels.node }}.'
          description: '{{ $value | humanizePercentage }} of the time, the other nodes have already answered. A quorum (`stragglers:`) lets rounds complete without it.'

      - alert: FogUpdatesLate
        # a quorum closes the rounds, and in every fourth of them or more an update comes too late to count
        expr: |
          sum by (job) (increase(fog_job_refused_updates_total{reason="late"}[10m])) > on (job) 0.25 * clamp_min(delta(fog_job_round[10m]), 1)
            and on (job) fog_job_state{state="running"} == 1
        for: 5m
        labels: {severity: info}
        annotations:
          summary: 'Updates for {{ $labels.job }} arrive late.'
          description: '{{ $value | humanize }} updates in ten minutes arrived after their round had ended. `stragglers: {late: accept}` counts them with less weight.'

      - alert: FogBatteryLow
        expr: fog_node_battery_ratio < 0.2
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The battery of {{ $labels.node }} is at {{ $value | humanizePercentage }}.'
          description: '`fogctl node drain {{ $labels.node }}` moves its tasks before it shuts down.'

      - alert: FogSpoolGrowing
        # updates pile up: the root saves none of them
        expr: fog_worker_spool_bytes > 0 and deriv(fog_worker_spool_bytes[10m]) > 0 and min_over_time(fog_worker_spool_bytes[10m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The spool of {{ $labels.node }} for {{ $labels.job }} grows.'
          description: 'It holds {{ $value | humanize1024 }}B. The root is unreachable or writes no checkpoints, so the disk of the node is filling up.'

      - alert: FogBudgetNearlySpent
        expr: fog_job_budget_used_ratio >= 0.8 and on (job) fog_job_state{state="running"} == 1
        labels: {severity: warning}
        annotations:
          summary: 'Job {{ $labels.job }} has used {{ $value | humanizePercentage }} of its {{ $labels.budget }} budget.'
          description: At 100 % the job ends with the model of its latest checkpoint.

      - alert: FogServingDown
        expr: fog_serving_answering_nodes == 0 and on (job) fog_job_state{state="running"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'No node is known to answer for {{ $labels.job }}.'
          description: '`fogctl job status {{ $labels.job }}` shows why. Nodes that are only cut off still answer over HTTP.'

      - alert: FogServingErrors
        # not for the mistakes of clients
        expr: |
          sum by (job, reason) (rate(fog_serving_errors_total{reason=~"not_ready|queue_full|deadline|failed"}[5m]))
            > on (job) group_left () 0.01 * sum by (job) (rate(fog_serving_requests_total[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Over 1 % of the requests to {{ $labels.job }} end with {{ $labels.reason }}.'
          description: 'For queue_full and deadline, add nodes or send less. Otherwise see `fogctl job status {{ $labels.job }}`; `fogctl rollout MODEL --rollback` undoes a rollout.'

      - alert: FogServingAlone
        expr: |
          sum by (job) (rate(fog_serving_rows_total{end="fallback"}[5m])) > 0.1 * sum by (job) (rate(fog_serving_rows_total{end!="exit"}[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Entry nodes of {{ $labels.job }} compute the whole model, because their segments do not answer.'
          description: 'The answers are correct, but take more time or energy. `fogctl job status {{ $labels.job }}` names the nodes and the reason.'

      - alert: FogServingDrift
        expr: fog_serving_drifting == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The requests to {{ $labels.job }} on {{ $labels.node }} have changed.'
          description: >-
            {{ $cause := "changed" }}
            {{- range printf "fog_serving_drift_cause{job=%q, node=%q} == 1" $labels.job $labels.node | query }}{{ $cause = .Labels.cause }}{{ end }}
            {{- if eq $cause "black" }}The camera gives black frames, so check it, its lens and the light.
            {{- else if eq $cause "frozen" }}The picture is frozen, so check the camera and its connection.
            {{- else if eq $cause "stuck" }}A reading is stuck at one value, so check the sensor and its cable.
            {{- else }}Label some examples there to see whether the answers are still right, or run `fogctl drift --accept` if the change is normal.
            {{- end }} `fogctl job status {{ $labels.job }}` says more.

      - alert: FogMachineAlarm
        # one alert across a restart of the coordinator, a takeover and a change of node
        expr: |
          max by (fleet, site, job, machine) (max_over_time(fog_machine_in_alarm[2m])) == 1
            unless on (fleet, machine) max_over_time(fog_machine_silenced[2m]) == 1
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.machine }} is in alarm.'
          description: '`fogctl alarms` shows since when and why.'

      - alert: FogMachineSlowChange
        expr: |
          max by (fleet, site, job, machine) (max_over_time(fog_machine_slow_change[2m])) == 1
            unless on (fleet, machine) max_over_time(fog_machine_silenced[2m]) == 1
        labels: {severity: info}
        annotations:
          summary: '{{ $labels.machine }} has slowly moved away from what was learned.'
          description: '`fogctl alarms` shows the trend.'

      - alert: FogMachineNotWatched
        # not if another node watches it
        expr: |
          max by (fleet, site, job, machine) (fog_machine_state{state=~"unwatched|unknown"})
            unless on (fleet, job, machine) fog_machine_state{state!~"unwatched|unknown|starting"}
            unless on (fleet, machine) fog_machine_silenced == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Nothing is known to watch {{ $labels.machine }}.'
          description: 'A fault would go unnoticed. `fogctl alarms machines` gives the reason.'

      - alert: FogNotificationsFailing
        expr: fog_notifications_failing == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Alarms do not reach address {{ $labels.address }}.'
          description: 'They wait and are retried. `fogctl status` gives the reason.'

      - alert: FogSourceNotLive
        expr: fog_serving_source_live == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The source {{ $labels.source }} on {{ $labels.node }} does not feed {{ $labels.job }}.'
          description: 'The model raises no alarm while it gets no input. `fogctl job status {{ $labels.job }}` gives the reason, and `fog-agent check` on the node tries the source.'

      # A queue that is never empty for a moment may be a busy one, so a connected node needs a backlog.
      - alert: FogEventsQueued
        expr: fog_serving_events_connected == 0 or fog_serving_events_queued >= 100
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The events of {{ $labels.source }} on {{ $labels.node }} do not reach their broker.'
          description: 'They wait on the disk of the node until its queue is full. `fogctl job status {{ $labels.job }}` gives the reason.'

      - alert: FogEventsDropped
        # increase ignores the first sample, so a new series counts in full
        expr: |
          increase(fog_serving_events_dropped_total[15m]) > 0
            or (fog_serving_events_dropped_total > 0 unless ignoring (instance) fog_serving_events_dropped_total offset 15m)
              and on (fleet) fog_broker_up offset 15m
        labels: {severity: warning}
        annotations:
          summary: 'Events of {{ $labels.source }} on {{ $labels.node }} were lost.'
          description: 'The queue was full, or the broker did not take them. See `fogctl job status {{ $labels.job }}`.'

      - alert: FogRolloutWaiting
        expr: fog_rollout_state{state!~"done|rolled_back"} == 1 and on (job) fog_job_state{state="running"} == 1
        for: 1h
        labels: {severity: info}
        annotations:
          summary: 'The rollout of {{ $labels.job }} has waited for an hour.'
          description: '`fogctl rollout --job {{ $labels.job }}` shows what it is waiting for, such as more labels. `--promote` skips the gates, and `--abort` returns to the old version.'

      - alert: FogRolloutRolledBack
        # for half an hour
        expr: fog_rollout_state{state="rolled_back"} unless last_over_time(fog_rollout_state{state="rolled_back"}[1d] offset 30m)
        labels: {severity: info}
        annotations:
          summary: 'The rollout of {{ $labels.job }} was rolled back.'
          description: '`fogctl rollout --job {{ $labels.job }}` shows the reason.'

      - alert: FogRolloutNodesStuck
        expr: fog_rollout_stuck_nodes > 0 and on (job) fog_job_state{state="running"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Nodes of {{ $labels.job }} still serve another version.'
          description: '`fogctl rollout --job {{ $labels.job }}` shows why, and how to retry.'
