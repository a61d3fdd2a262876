"""Writes the dashboards beside it: `python deploy/grafana/generate.py`.

Their uids are fixed: links of people stay valid. Names of metrics are those of fog_common.telemetry.metrics; tests check that all exist and
that all are shown. Panels of headline numbers follow from the methods.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from panels import Json, bars, dashboard, heatmap, series, stat, table, variable

from fog_common.telemetry.metrics import MAX_EXPORTED_MACHINES, TRAINING_USES
from fog_learning.core.method import Method, PrimaryMetric
from fog_learning.core.registry import METHODS

FOLDER: Final = Path(__file__).with_name("dashboards")
SITE: Final = variable("site", "label_values(fog_node_up, site)", "Site")
NODE: Final = variable("node", 'label_values(fog_node_up{site=~"$site"}, node)', "Node")
JOB: Final = variable("job", "label_values(fog_job_state, job)", "Job")

N: Final = '{node=~"$node",site=~"$site"}'
J: Final = '{job=~"$job"}'
S: Final = '{site=~"$site"}'
TRAINED: Final = f'fog_job_energy_joules_total{{job=~"$job",use=~"{"|".join(TRAINING_USES)}"}}'
RATE: Final = "[$__rate_interval]"
NODE_RATE: Final = "[5m]"
"""The counters of an idle node advance only once a minute, or every three minutes on a metered link."""


def by(labels: str, inner: str) -> str:
    return f"sum by ({labels}) ({inner})"


def rate(metric: str, labels: str, selector: str) -> str:
    """`rate` ignores the first sample of a series, which for a short job or a rare error is all there is.

    So a series that is new in the window counts in full, if the coordinator was already scraped before the window. The
    series of a node begin with its first heartbeat, and return after an absence with their old totals.
    """
    counter = f"{metric}{selector}"
    if metric.startswith(("fog_node_", "fog_fleet_")):
        return by(labels, f"rate({counter}{NODE_RATE if metric.startswith('fog_node_') else RATE})")
    new = f"last_over_time({counter}{RATE}) unless ignoring (instance) {counter} offset $__rate_interval"
    seconds = "min by (fleet) (time() - timestamp(fog_broker_up offset $__rate_interval))"
    return by(labels, f"({new}) / on (fleet) group_left () {seconds} or rate({counter}{RATE})")


def sent(selector: str, direction: str = "sent") -> str:
    return f'{{{selector},direction="{direction}"}}' if selector else f'{{direction="{direction}"}}'


def quantile(q: float, metric: str) -> str:
    return f"histogram_quantile({q}, sum by (le) (rate({metric}_bucket{RATE})))"


UNITS: Final = {"": "short", "s": "s", "J": "joule", "B": "bytes"}
"""Unit of a headline number -> Grafana's."""


def headlines(methods: Iterable[Method]) -> tuple[PrimaryMetric, ...]:
    """The numbers of these methods that have a metric of their own, each once."""
    return tuple(dict.fromkeys(each for method in methods for each in method.judged_by() if each.metric))


HEADLINES: Final = headlines(METHODS.values())


def unit_of(number: PrimaryMetric) -> str:
    return "percentunit" if number.most == 1 and not number.unit else UNITS[number.unit]


def bottom_of(number: PrimaryMetric) -> float | None:
    """A number that grows without a limit may be negative."""
    return None if number.better == "more" and number.most is None else 0


def coordinator() -> Json:
    """Heads every dashboard, because all its series come from the coordinator."""
    about = "Whether Prometheus reaches it. While it is off, the other panels get no new data."
    return stat("Coordinator", "bool_on_off", 'min(up{job="foglearn"}) or vector(0)', about, red_below=1, size=(24, 3))


def fleet() -> Json:
    return dashboard(
        "foglearn-fleet",
        "Fleet",
        "The nodes, jobs and traffic of the fleet.",
        [SITE],
        [
            coordinator(),
            stat("Nodes up", "short", f"sum(fog_node_up{S})", red_below=1),
            stat(
                "Nodes gone",
                "short",
                f"sum((1 - fog_node_up{S}) unless fog_node_stopped{S})",
                "Nodes that were shut down cleanly do not count.",
                red_above=1,
            ),
            stat("Jobs running", "short", 'fog_jobs{state="running"}'),
            stat("Broker", "bool_on_off", "fog_broker_up", "Whether the coordinator is connected to it.", red_below=1),
            stat("Power", "watt", f"sum(fog_node_power_watts{S})", "Sum over the nodes that report their power."),
            stat("Traffic", "Bps", f"sum(rate(fog_fleet_bytes_total{RATE}))", "Payload of all jobs, as sent."),
            table(
                "Nodes",
                {
                    "up": (f"max by (node, site) (fog_node_up{S})", "bool_yes_no"),
                    "last seen": (f"time() - fog_node_last_seen_timestamp_seconds{S}", "s"),
                    "CPU": (f"fog_node_cpu_ratio{S}", "percentunit"),
                    "memory used": (f"fog_node_memory_used_bytes{S}", "bytes"),
                    "temperature": (f"fog_node_temperature_celsius{S}", "celsius"),
                    "power": (f"fog_node_power_watts{S}", "watt"),
                    "battery": (f"fog_node_battery_ratio{S}", "percentunit"),
                    "round trip": (f"fog_link_rtt_seconds{S}", "s"),
                    "link": (f"fog_link_bandwidth_bytes_per_second{S}", "Bps"),
                },
            ),
            table(
                "Jobs",
                {
                    "state": ("max by (job, state) (fog_job_state == 1)", ""),
                    "round": ("fog_job_round", "short"),
                    "of": ("fog_job_rounds", "short"),
                    **{each.name: (each.metric, unit_of(each)) for each in HEADLINES},
                    "stragglers": ("fog_job_stragglers", "short"),
                    "no progress for": ("time() - fog_job_progress_timestamp_seconds", "s"),
                },
                by="job",
            ),
            series("Metrics of the jobs", "short", ("fog_job_headline", "{{job}} {{name}}"), width=24, bottom=None),
            series("Traffic by plane", "Bps", (rate("fog_fleet_bytes_total", "plane", ""), "{{plane}}"), stack=True),
            series(
                "Acknowledgement round trip",
                "s",
                (quantile(0.5, "fog_ack_round_trip_seconds"), "median"),
                (quantile(0.95, "fog_ack_round_trip_seconds"), "95 %"),
                about="From sending a message until the receiver acknowledges it with all its tensors, by the sender's clock.",
            ),
            series(
                "Duration of rounds",
                "s",
                (quantile(0.5, "fog_round_duration_seconds"), "median"),
                (quantile(0.95, "fog_round_duration_seconds"), "95 %"),
                ("fog_job_round_seconds", "{{job}}, last"),
            ),
            series("CPU", "percentunit", (f"fog_node_cpu_ratio{S}", "{{node}}"), top=1),
            series(
                "Memory used",
                "percentunit",
                (
                    f"fog_node_memory_used_bytes{S} / (fog_node_memory_used_bytes{S} + fog_node_memory_free_bytes{S})",
                    "{{node}}",
                ),
                top=1,
            ),
            series(
                "Nodes and jobs by state", "short", ("fog_nodes", "nodes {{state}}"), ("fog_jobs", "jobs {{state}}")
            ),
            series(
                "Messages that the coordinator dropped",
                "short",
                (rate("fog_coordinator_rejected_messages_total", "reason", ""), "{{reason}}"),
                about="Malformed, forged or unknown messages per second.",
            ),
            table(
                "Coordinator",
                {
                    "version": ("max by (instance, version) (fog_build_info)", ""),
                    "up for": ("time() - fog_coordinator_start_timestamp_seconds", "s"),
                    "broker alarms": (
                        "count by (instance) (fog_broker_alarm) or 0 * max by (instance) (fog_broker_up)",
                        "short",
                    ),
                    "stores": ("fog_coordinator_storage_up", "bool_yes_no"),
                    "free disk": ("fog_coordinator_disk_free_bytes", "bytes"),
                },
                by="instance",
            ),
            series(
                "Clocks",
                "s",
                (
                    "fog_coordinator_clock_timestamp_seconds - timestamp(fog_coordinator_clock_timestamp_seconds)",
                    "coordinator",
                ),
                ("max(abs(fog_clock_lead_seconds)) or vector(0)", "worst node"),
                about="The coordinator against Prometheus, and the nodes against the coordinator.",
            ),
            series(
                "Certificates that end within 30 days",
                "short",
                ("count(fog_certificate_end_timestamp_seconds - time() < 30 * 86400) or vector(0)", "certificates"),
            ),
        ],
    )


def job() -> Json:
    plane = 'job=~"$job"'
    return dashboard(
        "foglearn-job",
        "Job",
        "A job's progress, what it is waiting for, and what it costs.",
        [JOB, variable("metric", f"label_values(fog_job_headline{J}, name)", "Metric")],
        [
            coordinator(),
            stat("State", "short", f"fog_job_state{J} == 1", legend="{{job}}: {{state}}", text="name"),
            stat("Round", "short", f"fog_job_round{J}", legend="{{job}}"),
            stat("Done", "percentunit", f"fog_job_round{J} / fog_job_rounds{J}", legend="{{job}}"),
            stat(
                HEADLINES[0].name.capitalize(),
                unit_of(HEADLINES[0]),
                f"{HEADLINES[0].metric}{J}",
                HEADLINES[0].title.capitalize() + ".",
                "{{job}}",
            ),
            stat("Time", "s", f"fog_job_wall_seconds{J}", "Since training began.", legend="{{job}}"),
            stat(
                "No progress for",
                "s",
                f"time() - fog_job_progress_timestamp_seconds{J}",
                legend="{{job}}",
                red_above=300,
            ),
            series(
                "Metric $metric",
                "short",
                (f'fog_job_headline{{{plane},name=~"$metric"}}', "{{job}} {{name}}"),
                about="One panel for each metric that the job names, or else for its method's main metrics. rated_loss is the evaluation loss.",
                width=24,
                bottom=None,
            )
            | {"repeat": "metric", "repeatDirection": "h", "maxPerRow": 3},
            *(
                series(
                    each.title.capitalize(),
                    unit_of(each),
                    (f"{each.metric}{J}", "{{job}}"),
                    top=each.most,
                    bottom=bottom_of(each),
                )
                for each in HEADLINES
            ),
            series("Duration of rounds", "s", (f"fog_job_round_seconds{J}", "{{job}}")),
            series(
                "What each source adds",
                "short",
                (f"fog_job_source_adds{J}", "{{job}} {{source}}"),
                about="How much each source of a model improves the job's first metric. Below 0, the model is better without it.",
                bottom=None,
            ),
            series(
                "Weights of the sources",
                "percentunit",
                (f"fog_job_source_share{J}", "{{job}} {{source}}"),
                about="Each source's share of the weights with which the model combines them.",
                top=1,
            ),
            series(
                "Round of each task",
                "short",
                (f"fog_task_round{J}", "{{node}} {{role}}"),
                about="As last reported: reports come some seconds apart.",
            ),
            series(
                "Stragglers and staleness",
                "short",
                (f"fog_job_stragglers{J}", "{{job}}: tasks that the round waits for"),
                (f"fog_job_staleness_rounds{J}", "{{job}}: staleness of the oldest counted update"),
            ),
            series(
                "Nodes by codec",
                "short",
                (f"fog_job_codec_nodes{J}", "{{job}} {{codec}}: {{reason}}"),
                about="With compression.up: auto. The legend gives the reason why the nodes do not send more.",
            ),
            series(
                "Time spent waiting for each node",
                "percentunit",
                (f"avg_over_time(fog_worker_awaited{J}[5m])", "{{job}} {{node}}"),
                about="Fraction of the time in which other nodes had answered the root, and this one had not.",
                top=1,
            ),
            series(
                "Time of a training step",
                "s",
                (f"fog_job_step_seconds{J}", "{{job}} measured"),
                (f"fog_job_predicted_step_seconds{J}", "{{job}} predicted"),
                (f"fog_worker_step_seconds{J}", "{{node}} computes"),
            ),
            series(
                "Seconds of computing per second",
                "short",
                (rate("fog_job_op_seconds_total", "job, op", J), "{{job}} {{op}}"),
                stack=True,
            ),
            series(
                "Traffic by plane and direction",
                "Bps",
                (
                    rate("fog_job_bytes_total", "job, plane, direction", f"{{{plane}}}"),
                    "{{job}} {{plane}} {{direction}}",
                ),
            ),
            series(
                "Messages",
                "short",
                (
                    rate("fog_job_messages_total", "job, plane, direction", f"{{{plane}}}"),
                    "{{job}} {{plane}} {{direction}}",
                ),
            ),
            series(
                "Protocol overhead",
                "short",
                (
                    f"{by('job', f'fog_job_bytes_total{sent(plane)}')} / {by('job', f'fog_job_ideal_bytes_total{J}')}",
                    "{{job}}",
                ),
                about="Ratio of all bytes sent to the bytes of the tensors alone.",
            ),
            series(
                "Updates that did not count",
                "short",
                (rate("fog_job_refused_updates_total", "job, reason", J), "{{job}} {{reason}}"),
            ),
            series(
                "Repairs",
                "short",
                (rate("fog_job_repaired_chunks_total", "job", J), "{{job}} chunks sent again"),
                (rate("fog_job_rejected_letters_total", "job", J), "{{job}} messages rejected"),
                (rate("fog_job_restored_tasks_total", "job", J), "{{job}} tasks restored"),
            ),
            series("Disagreement after averaging", "short", (f"fog_job_consensus_error{J}", "{{job}}")),
            series(
                "Views", "short", (f"fog_job_view{J}", "{{job}}"), about="Rises with every change of the placement."
            ),
            series(
                "Spool",
                "bytes",
                (f"fog_worker_spool_bytes{J}", "{{node}}"),
                about="Updates that no checkpoint of the root includes yet.",
            ),
            series("Queued computations", "short", (f"fog_worker_queued_ops{J}", "{{node}}")),
            series("Memory of workers", "bytes", (f"fog_worker_resident_bytes{J}", "{{node}}")),
            bars(
                "Budgets",
                "percentunit",
                (f"fog_job_budget_used_ratio{J}", "{{job}} {{budget}}"),
                about="At 100 % the job ends with its model.",
            ),
            series(
                "Privacy spent (ε)",
                "short",
                (f"fog_job_epsilon_spent{J}", "{{job}}"),
                (f"fog_job_epsilon_limit{J}", "{{job}} limit"),
                about="On the node that has spent most. Only jobs with privacy.dp appear.",
            ),
            series("Energy of training", "joule", (by("job, source", TRAINED), "{{job}} {{source}}"), stack=True),
            series(
                "Power by role",
                "watt",
                (rate("fog_job_energy_joules_total", "job, role", J), "{{job}} {{role}}"),
                stack=True,
            ),
            series(
                "Power by use",
                "watt",
                (rate("fog_job_energy_joules_total", "job, use, source", J), "{{job}} {{use}} {{source}}"),
                stack=True,
            ),
        ],
    )


def node() -> Json:
    return dashboard(
        "foglearn-node",
        "Node",
        "One machine, or several side by side.",
        [SITE, NODE],
        [
            coordinator(),
            stat("Up", "bool_yes_no", f"min(fog_node_up{N})", red_below=1),
            stat("Last seen", "s", f"max(time() - fog_node_last_seen_timestamp_seconds{N})", red_above=300),
            stat("CPU", "percentunit", f"max(fog_node_cpu_ratio{N})", red_above=0.95),
            stat("Temperature", "celsius", f"max(fog_node_temperature_celsius{N})", red_above=80),
            stat("Battery", "percentunit", f"min(fog_node_battery_ratio{N})", red_below=0.2),
            stat("Power", "watt", f"sum(fog_node_power_watts{N})"),
            series("Up", "bool_yes_no", (f"fog_node_up{N}", "{{node}}"), top=1),
            series("CPU", "percentunit", (f"fog_node_cpu_ratio{N}", "{{node}}"), top=1),
            series(
                "Memory",
                "bytes",
                (f"fog_node_memory_used_bytes{N}", "{{node}} used"),
                (f"fog_node_memory_free_bytes{N}", "{{node}} free"),
            ),
            series("Free disk", "bytes", (f"fog_node_disk_free_bytes{N}", "{{node}}")),
            series(
                "Written to disk per day",
                "bytes",
                (f"86400 * rate(fog_node_disk_written_bytes_total{N}[1h])", "{{node}}"),
                about="At the pace of the last hour. To spare SD cards, set checkpoint.every_s in the job.",
            ),
            series(
                "Privacy spent by data set (ε)",
                "short",
                (f"fog_data_epsilon_spent{N}", "{{node}} {{data}} per {{unit}}"),
                (f"fog_data_epsilon_budget{N}", "{{node}} {{data}} budget"),
                about="Over all jobs, from each node's ledger.",
            ),
            series("Temperature", "celsius", (f"fog_node_temperature_celsius{N}", "{{node}}")),
            series("Battery", "percentunit", (f"fog_node_battery_ratio{N}", "{{node}}"), top=1),
            series("Power", "watt", (f"fog_node_power_watts{N}", "{{node}}")),
            series(
                "Power by use",
                "watt",
                (rate("fog_node_energy_joules_total", "node, use, source", N), "{{node}} {{use}} {{source}}"),
                stack=True,
            ),
            series("Round trip to the broker", "s", (f"fog_link_rtt_seconds{N}", "{{node}}")),
            series(
                "Bandwidth",
                "Bps",
                (f"fog_link_bandwidth_bytes_per_second{N}", "{{node}}"),
                (f"fog_link_rate_bytes_per_second{N}", "{{node}} {{direction}}"),
            ),
            series(
                "Bytes on the link",
                "bytes",
                (f"fog_link_day_bytes{N}", "{{node}} today"),
                (f"fog_link_month_bytes{N}", "{{node}} this month"),
                (f"fog_link_month_limit_bytes{N}", "{{node}} limit"),
            ),
            series("Reconnections in an hour", "short", (f"increase(fog_link_reconnections{N}[1h])", "{{node}}")),
            series(
                "Memory of the program",
                "bytes",
                (f"fog_node_agent_resident_bytes{N}", "{{node}} agent"),
                ('fog_worker_resident_bytes{node=~"$node"}', "{{node}} worker of {{job}}"),
            ),
            series(
                "Traffic",
                "Bps",
                (rate("fog_node_bytes_total", "node, plane, direction", N), "{{node}} {{plane}} {{direction}}"),
            ),
            series("Training step", "s", ('fog_worker_step_seconds{node=~"$node"}', "{{node}} {{job}}")),
            series("Round", "short", ('fog_task_round{node=~"$node"}', "{{node}} {{job}} {{role}}")),
        ],
    )


def energy() -> Json:
    return dashboard(
        "foglearn-energy",
        "Energy & network",
        "Energy by source and use, traffic by plane, and the speed of the links.",
        [SITE, JOB],
        [
            coordinator(),
            stat("Power", "watt", f"sum(rate(fog_node_energy_joules_total{S}{NODE_RATE}))"),
            stat(
                "Energy",
                "joule",
                f"sum(increase(fog_node_energy_joules_total{S}[$__range]))",
                "In the selected time range.",
            ),
            stat(
                "CO₂ (derived)",
                "massg",
                f"sum(fog_site_carbon_grams_total{S})",
                "Joules times the factor in the agents' configurations.",
            ),
            stat(
                "Sent",
                "decbytes",
                "sum(increase(fog_fleet_bytes_total[$__range]))",
                "In the selected time range.",
            ),
            stat("Round trip, median", "s", quantile(0.5, "fog_ack_round_trip_seconds")),
            stat(
                "Protocol overhead",
                "short",
                f"sum(fog_job_bytes_total{sent('')}) / sum(fog_job_ideal_bytes_total)",
                "Ratio of all bytes sent to the bytes of the tensors alone, over all jobs.",
            ),
            series("Power by node", "watt", (rate("fog_node_energy_joules_total", "node", S), "{{node}}"), stack=True),
            series(
                "Power by source",
                "watt",
                (rate("fog_node_energy_joules_total", "source", S), "{{source}}"),
                about="measured: a sensor; fitted: a sensor with a correction; modelled: computed from load and bytes.",
                stack=True,
            ),
            series(
                "Power by use",
                "watt",
                (rate("fog_node_energy_joules_total", "use, source", S), "{{use}} {{source}}"),
                stack=True,
            ),
            series("Energy of training by job", "joule", (by("job, source", TRAINED), "{{job}} {{source}}")),
            series(
                "Energy per round",
                "joule",
                (f"{by('job', TRAINED)} / {by('job', f'fog_job_round{J}')}", "{{job}}"),
                about="Mean energy of training since the job began.",
            ),
            series("CO₂ by site (derived)", "massg", (f"fog_site_carbon_grams_total{S}", "{{site}}")),
            series(
                "Sent by plane",
                "Bps",
                (rate("fog_job_bytes_total", "plane", sent('job=~"$job"')), "{{plane}}"),
                stack=True,
            ),
            series(
                "Received by plane",
                "Bps",
                (rate("fog_job_bytes_total", "plane", sent('job=~"$job"', "received")), "{{plane}}"),
                stack=True,
            ),
            series(
                "On the links", "Bps", (rate("fog_job_link_bytes_total", "job, direction", J), "{{job}} {{direction}}")
            ),
            heatmap(
                "Acknowledgement round trips", "s", f"sum by (le) (increase(fog_ack_round_trip_seconds_bucket{RATE}))"
            ),
            series("Round trip to the broker", "s", (f"fog_link_rtt_seconds{S}", "{{node}}")),
            series("Bandwidth", "Bps", (f"fog_link_bandwidth_bytes_per_second{S}", "{{node}}")),
            series(
                "Traffic by node",
                "Bps",
                (rate("fog_node_bytes_total", "node, plane, direction", S), "{{node}} {{plane}} {{direction}}"),
                stack=True,
            ),
            series(
                "Coordinator",
                "Bps",
                (rate("fog_coordinator_bytes_total", "direction", ""), "{{direction}}"),
                about="Results included.",
            ),
        ],
    )


def machine_panels() -> list[Json]:
    return [
        table(
            "Machines",
            {
                "state": (f"max by (machine, state) (fog_machine_state{J})", ""),
                "in alarm": (f"fog_machine_in_alarm{J}", "bool_yes_no"),
                "slow change": (f"fog_machine_slow_change{J}", "bool_yes_no"),
                "score": (f"fog_machine_score{J}", "short"),
                "open alarms": (f"fog_machine_open_alarms{J}", "short"),
                "silenced": (f"fog_machine_silenced{J}", "bool_yes_no"),
            },
            about=f"The worst {MAX_EXPORTED_MACHINES}. If several models watch a machine, choose one job.",
            by="machine",
        ),
        series(
            "Highest scores",
            "short",
            (f"topk(20, fog_machine_score{J})", "{{machine}} {{job}}"),
            about="As multiples of each machine's threshold, so a score above 1 is an anomaly.",
        ),
        series("Machines of the fleet", "short", (by("state", "fog_machines"), "{{state}}"), stack=True),
        series("Open alarms of the fleet", "short", (by("kind", "fog_open_alarms"), "{{kind}}"), stack=True),
        series(
            "Messages about alarms",
            "short",
            ("fog_notifications_waiting", "waiting for {{address}}"),
            ("fog_notifications_failing", "{{address}} fails"),
        ),
    ]


def serving() -> Json:
    requests = rate("fog_serving_requests_total", "job", J)
    buckets = rate("fog_serving_latency_seconds_bucket", "job, stage, le", J)
    per_source, source = "job, node, source", "{{job}} {{node}} {{source}}"
    stages = "queue: until its batch begins; compute: of that batch; network: reading and writing HTTP on the node, without the way to the client."
    return dashboard(
        "foglearn-serving",
        "Serving",
        "Machines, requests, errors, latency, versions and rollouts of the jobs that serve a model.",
        [variable("job", "label_values(fog_serving_answering_nodes, job)", "Job")],
        [
            coordinator(),
            stat("Nodes that answer", "short", f"fog_serving_answering_nodes{J}", legend="{{job}}", red_below=1),
            stat("Requests", "reqps", requests, legend="{{job}}"),
            stat(
                "Errors",
                "percentunit",
                f"{rate('fog_serving_errors_total', 'job', J)} / ({requests} > 0)",
                legend="{{job}}",
                red_above=0.01,
            ),
            stat(
                "Last rollout",
                "short",
                f"fog_rollout_state{J}",
                legend="{{job}}, version {{version}}: {{state}}",
                text="name",
            ),
            stat("Shadowed requests", "short", f"fog_rollout_shadowed_requests{J}", legend="{{job}}"),
            stat(
                "Stuck nodes",
                "short",
                f"fog_rollout_stuck_nodes{J}",
                "Nodes that have failed to switch and still serve another version.",
                "{{job}}",
                red_above=1,
            ),
            *machine_panels(),
            series(
                "Requests by node",
                "reqps",
                (rate("fog_serving_requests_total", "job, node", J), "{{job}} {{node}}"),
                stack=True,
            ),
            series(
                "Errors by reason",
                "reqps",
                (f"{rate('fog_serving_errors_total', 'job, reason', J)} > 0", "{{job}} {{reason}}"),
                stack=True,
            ),
            series(
                "Latency by stage, median",
                "s",
                (f"histogram_quantile(0.5, {buckets})", "{{job}} {{stage}}"),
                about=stages,
            ),
            series(
                "Latency by stage, 95 %",
                "s",
                (f"histogram_quantile(0.95, {buckets})", "{{job}} {{stage}}"),
                about=stages,
            ),
            series(
                "Samples by exit",
                "short",
                (rate("fog_serving_rows_total", "job, end", J), "{{job}} {{end}}"),
                about="Samples per second answered by a side head (exit), the last block (last), or an entry node in place of its chain (fallback).",
                stack=True,
            ),
            series(
                "Sources that are live",
                "short",
                (f"fog_serving_source_live{J}", source),
                stack=True,
                about="1 for each camera or sensor that delivers. The sources of an offline node are absent.",
            ),
            series("Answers by source", "reqps", (rate("fog_serving_source_answers_total", per_source, J), source)),
            series(
                "Lag by source",
                "s",
                (f"fog_serving_source_lag_seconds{J}", source),
                about="From the arrival of a frame or reading to its answer.",
            ),
            series(
                "Dropped input and faults",
                "short",
                (rate("fog_serving_source_dropped_total", per_source, J), f"{source} dropped"),
                (rate("fog_serving_source_faults_total", per_source, J), f"{source} faults"),
                about="Per second. A camera drops frames if the model is slower than its rate. `fogctl job status` names the faults.",
            ),
            series(
                "Events",
                "short",
                (rate("fog_serving_events_sent_total", per_source, J), f"{source} sent"),
                (rate("fog_serving_events_dropped_total", per_source, J), f"{source} dropped"),
                about="Per second.",
            ),
            series(
                "Events that wait on disk",
                "short",
                (f"fog_serving_events_queued{J}", source),
                (f"1 - fog_serving_events_connected{J}", f"{source} not connected"),
                about="They are sent when the site's broker is back.",
            ),
            series(
                "Drift by node",
                "short",
                (f"fog_serving_drift_score{J}", "{{job}} {{node}}"),
                about="How far the inputs lie outside what is normal on the node. An alarm begins above 1.",
            ),
            series("Nodes that report drift", "short", (f"fog_serving_drifting{J}", "{{job}} {{node}}"), stack=True),
            series(
                "Drift alarms by cause",
                "short",
                (by("cause", f"fog_serving_drift_cause{J}"), "{{cause}}"),
                stack=True,
                about="Changed inputs, a black or frozen camera, or a stuck sensor.",
            ),
            series(
                "Distance from normal inputs",
                "short",
                (f"fog_serving_drift_ratio{J}", "{{job}} {{node}}"),
                top=1,
                about="Total variation in the feature that differs most. It does not decide the alarm.",
            ),
            series(
                "Accuracy on labels",
                "percentunit",
                (f"fog_serving_accuracy_ratio{J}", "{{job}} {{node}}"),
                top=1,
                bottom=None,
            ),
            series(
                "Captured examples",
                "short",
                (by("job", f"fog_serving_captured_rows{J}"), "{{job}} captured"),
                (by("job", f"fog_serving_labelled_rows{J}"), "{{job}} labelled"),
            ),
            series("Version by node", "short", (f"fog_serving_version{J}", "{{node}} {{model}}")),
            series(
                "Agreement on the canaries",
                "percentunit",
                (f"fog_rollout_agreement_ratio{J}", "{{job}}"),
                top=1,
                bottom=None,
            ),
            series(
                "Energy of a request, now",
                "joule",
                (
                    f"{rate(TRAINED, 'job, source', '')} / on (job) group_left () ({requests} > 0)",
                    "{{job}} {{source}}",
                ),
                about="Compute and radio, without idle power. Too low if some nodes do not know their energy.",
                stack=True,
            ),
            series(
                "Energy of a request, since the job began",
                "joule",
                (f"fog_serving_request_joules{J}", "{{job}} {{use}} {{source}}"),
                about="work: compute and radio; idle: the nodes' idle power, divided among the requests.",
                stack=True,
            ),
        ],
    )


DASHBOARDS: Final = {"fleet": fleet, "job": job, "node": node, "energy": energy, "serving": serving}


def texts() -> dict[str, str]:
    """File name -> content."""
    return {
        f"{name}.json": json.dumps(make(), indent=1, ensure_ascii=False) + "\n" for name, make in DASHBOARDS.items()
    }


if __name__ == "__main__":
    FOLDER.mkdir(exist_ok=True)
    for name, text in texts().items():
        (FOLDER / name).write_text(text, encoding="utf-8")
