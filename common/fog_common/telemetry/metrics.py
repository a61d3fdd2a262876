"""Defines every Prometheus metric that the coordinator exports, and maps what the nodes report to those metrics.

Agents and workers report plain dicts of counters and gauges. The names of those are defined here too, and the `add_*`
functions turn them into samples.

Metrics use base units: seconds, bytes, joules, watts, and ratios from 0 to 1. A value that is not known is absent,
never 0.

A label is either an id in the fleet (such as node, site, job, role, model, camera or machine) or a word from a small
fixed set (such as plane, direction, state, op, use, budget, reason, codec or stage), or a version. It is never a round
number, a task id or free text. This module does no I/O.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Final, Literal, NamedTuple

from msgspec import Struct

from fog_common.wire.byte_counters import DISK_WRITTEN_COUNTER
from fog_common.wire.control.link_report import LinkReport

Value = float
Sample = tuple[tuple[str, ...], Value]
"""The label values, in the metric's order, and the value."""
Samples = dict[str, list[Sample]]
"""The series of each metric, by name. A histogram appears under its names with _bucket, _sum and _count."""


class Metric(Struct, frozen=True):
    """The definition of one Prometheus metric."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()
    measured: Literal["", "most", "root"] = ""
    """Marks a job's gauge whose value workers report under the same name without `fog_job_`.

    `most` takes the maximum over all workers, and `root` takes the value of the root's worker.
    """


def _metric(
    kind: Literal["gauge", "counter", "histogram"],
    name: str,
    labels: str,
    text: str,
    measured: Literal["", "most", "root"] = "",
) -> Metric:
    """Define a metric. `labels` has the names of its labels, separated by spaces."""
    return Metric(name, kind, text, tuple(labels.split()), measured)


_gauge = partial(_metric, "gauge")
_counter = partial(_metric, "counter")
_histogram = partial(_metric, "histogram")

MAX_EXPORTED_MACHINES: Final = 1000

# A rollout switches a serving job to a new version of its model. Canaries are the nodes that try it first, by running
# copies of requests through it ("shadowing"). A model that is split across nodes is a chain of segments, each made of
# blocks of layers. Its entry node takes the requests, and a side head is an early-exit classifier.
SERVING_METRICS: Final = (
    _counter(
        "fog_serving_requests_total",
        "job node",
        "Inference requests that have ended with an answer or an error. Shadowed copies do not count.",
    ),
    _counter("fog_serving_errors_total", "job reason", "Inference requests that ended with an error, by reason."),
    _histogram(
        "fog_serving_latency_seconds",
        "job stage",
        "Time that a request spends on its node, by stage: `queue` (until its batch starts), "
        "`compute` (the batch, including all segments of a split model) and `network` (reading and writing HTTP). "
        "The way to the client is not included.",
    ),
    _counter(
        "fog_serving_rows_total",
        "job end",
        "Samples that were answered, by where they ended: `exit` (a side head), "
        "`last` (the last block) or `fallback` (the entry node of a split model answered in place of its chain).",
    ),
    _gauge(
        "fog_serving_version",
        "job node model",
        "Version of the model that the node serves. A node that is cut off is absent, although it may still answer.",
    ),
    _gauge("fog_serving_answering_nodes", "job", "Nodes that send heartbeats and have a version ready to answer."),
    _gauge(
        "fog_serving_request_joules",
        "job source use",
        "Mean energy per request since the job began. `use` is `work` (compute and radio, including loading and "
        "shadowing) or `idle` (the job's share of the idle power). Both fall as requests become more frequent.",
    ),
    _gauge("fog_machines", "state", "All machines that models should watch, by state."),
    _gauge("fog_open_alarms", "kind", "All open alarms, by kind."),
    _gauge(
        "fog_machine_state",
        "job node site machine state",
        f"1 for the machine's state. Only the worst {MAX_EXPORTED_MACHINES} machines have series of their own.",
    ),
    _gauge(
        "fog_machine_in_alarm",
        "job node site machine",
        "1 while the model sees a fault other than a slow change, and while its open alarm has only paused and may recur.",
    ),
    _gauge("fog_machine_slow_change", "job node site machine", "1 while the alarm of a slow change stands."),
    _gauge("fog_machine_score", "job node site machine", "A recent score, as a multiple of the threshold."),
    _gauge(
        "fog_machine_open_alarms",
        "job node site machine",
        "The machine's open alarms, including those that have ended and wait for a verdict.",
    ),
    _gauge("fog_machine_silenced", "job node site machine", "1 while the machine or its site is silenced."),
    _gauge(
        "fog_notifications_waiting",
        "address",
        "Alarms and their ends that an address has yet to take. `address` is its place under `notify` and its service.",
    ),
    _gauge("fog_notifications_failing", "address", "1 while a failed message is being retried."),
    _gauge(
        "fog_rollout_state",
        "job version state",
        "1 for the current phase of the job's last rollout. `version` is the new version.",
    ),
    _gauge("fog_rollout_shadowed_requests", "job", "Requests that the canaries have run through both versions."),
    _gauge("fog_rollout_agreement_ratio", "job", "Fraction of the shadowed requests on which both versions agree."),
    _gauge("fog_rollout_stuck_nodes", "job", "Nodes that have failed to switch and still serve another version."),
    # To detect drift, a node compares each window (a run of sampled requests) with what it has learned is normal.
    _gauge(
        "fog_serving_drift_ratio",
        "job node",
        "Total variation between the node's last window and its reference, in the feature that differs most.",
    ),
    _gauge(
        "fog_serving_drifting",
        "job node",
        "1 while the node reports drift, otherwise 0. It is absent until the node has compared a window.",
    ),
    _gauge(
        "fog_serving_drift_score",
        "job node",
        "How far the node's inputs lie outside their normal range. It is 0 inside, and an alarm begins above 1.",
    ),
    _gauge(
        "fog_serving_drift_cause",
        "job node cause",
        "1 for the cause of the node's drift alarm, otherwise 0: changed inputs, a black or frozen camera, or a stuck "
        "sensor.",
    ),
    # A node captures requests by keeping them on its disk, to be labelled and trained on.
    _gauge("fog_serving_captured_rows", "job node", "Examples in the node's store of captured requests."),
    _gauge("fog_serving_labelled_rows", "job node", "Captured examples that have a label."),
    _gauge(
        "fog_serving_accuracy_ratio",
        "job node",
        "Accuracy of the answering version on the node's newest 200 labelled random examples.",
    ),
    _gauge(
        "fog_serving_source_live",
        "job node source",
        "1 while the camera or sensor delivers, otherwise 0. It is absent while the node is offline.",
    ),
    _gauge(
        "fog_serving_source_lag_seconds",
        "job node source",
        "Recent time from the arrival of a frame or reading to its answer, while the source is live.",
    ),
    _counter(
        "fog_serving_source_answers_total", "job node source", "Answers for the frames, photos or windows of a source."
    ),
    _counter(
        "fog_serving_source_dropped_total",
        "job node source",
        "Frames, photos or readings that came faster than the model answers.",
    ),
    _counter(
        "fog_serving_source_faults_total",
        "job node source",
        "Faults of a source, such as broken JSON or a lost connection. `fogctl job status` names them.",
    ),
    _gauge(
        "fog_serving_events_connected",
        "job node source",
        "1 while the node is connected to the broker for the source's events, otherwise 0.",
    ),
    _gauge("fog_serving_events_queued", "job node source", "Events that wait on the node's disk."),
    _counter("fog_serving_events_sent_total", "job node source", "Events that the site's broker has acknowledged."),
    _counter(
        "fog_serving_events_dropped_total",
        "job node source",
        "Events that were given up, because the queue was full or the broker did not take them.",
    ),
)

METRICS: Final = (
    # -- the coordinator itself ------------------------------------------------------------
    _gauge("fog_build_info", "version", "Always 1. The label holds the version of foglearn."),
    _gauge("fog_broker_up", "", "1 while the coordinator is connected to its broker."),
    _gauge(
        "fog_broker_alarm",
        "host resource",
        "1 while a machine of a RabbitMQ cluster is short of `disk` or `memory`, which blocks the whole cluster.",
    ),
    _gauge("fog_coordinator_start_timestamp_seconds", "", "Unix time at which the coordinator started."),
    _gauge("fog_coordinator_clock_timestamp_seconds", "", "Unix time by the coordinator's clock when it was scraped."),
    _gauge("fog_coordinator_disk_free_bytes", "", "Free disk space in the coordinator's state folder."),
    _gauge("fog_coordinator_storage_up", "", "1 while the coordinator can write its journal and store results."),
    _gauge(
        "fog_certificate_end_timestamp_seconds",
        "holder",
        "Unix time at which a certificate ends: that of the coordinator, of each `broker HOST:PORT`, "
        "of each `operator NAME`, and of each node whose renewal is overdue.",
    ),
    _gauge(
        "fog_clock_lead_seconds",
        "node",
        "How far a node's clock is ahead of the coordinator's. Absent while they agree within 60 s.",
    ),
    _counter(
        "fog_fleet_bytes_total",
        "plane",
        "Payload that the workers of all jobs have sent since the coordinator started, by `plane`.",
    ),
    _counter(
        "fog_coordinator_bytes_total",
        "direction",
        "Payload that the coordinator has sent and received since it started, including results.",
    ),
    _counter(
        "fog_coordinator_rejected_messages_total",
        "reason",
        "Messages that the coordinator dropped as malformed, forged or unknown.",
    ),
    _gauge("fog_nodes", "state", "Number of nodes by state: `online`, `offline` or `unknown`."),
    _gauge("fog_jobs", "state", "Number of jobs that the coordinator keeps, by state."),
    _histogram(
        "fog_ack_round_trip_seconds",
        "",
        "Time from sending a message until the receiver acknowledges it with all its tensors, by the sender's clock.",
    ),
    _histogram("fog_round_duration_seconds", "", "Time between the ends of two consecutive rounds, over all jobs."),
    # -- data sets with a differential-privacy budget --------------------------------------
    _gauge(
        "fog_data_epsilon_spent",
        "node site data unit",
        "The ε that all jobs together have spent of a node's data set. `unit` is `row` or `node`.",
    ),
    _gauge("fog_data_epsilon_budget", "node site data unit", "The limit on that ε in the node's policy."),
    # -- nodes: at most 26 series each, and one more once they have written checkpoints ----
    _gauge(
        "fog_node_up", "node site", "1 while the node sends heartbeats, and 0 once it has left or missed three of them."
    ),
    _gauge(
        "fog_node_stopped",
        "node site",
        "1 while the node is offline because its agent was shut down cleanly. Otherwise absent.",
    ),
    _gauge(
        "fog_node_last_seen_timestamp_seconds",
        "node site",
        "Unix time of the node's last message, by the coordinator's clock.",
    ),
    _gauge("fog_node_cpu_ratio", "node site", "CPU load over all cores of the node, from 0 to 1."),
    _gauge("fog_node_memory_used_bytes", "node site", "Memory in use on the node."),
    _gauge("fog_node_memory_free_bytes", "node site", "Memory available on the node."),
    _gauge("fog_node_disk_free_bytes", "node site", "Free disk space in the agent's state folder."),
    _counter(
        "fog_node_disk_written_bytes_total",
        "node site",
        "Bytes that the node's workers have written for checkpoints, replicas and waiting updates.",
    ),
    _gauge("fog_node_temperature_celsius", "node site", "Temperature of the node's hottest sensor."),
    _gauge("fog_node_battery_ratio", "node site", "Battery charge, from 0 to 1."),
    _gauge("fog_node_agent_resident_bytes", "node site", "Resident memory of the agent, without its workers."),
    _gauge("fog_node_power_watts", "node site", "Mean power of the node since its previous heartbeat."),
    _counter(
        "fog_node_energy_joules_total",
        "node site source use",
        "Energy used by the node. `source` is `measured`, `fitted` (a sensor with a correction) or `modelled`. `use` "
        "is `idle` (including the radio's tail), `compute`, `send`, `receive`, or `unknown` without an energy model.",
    ),
    _counter(
        "fog_node_bytes_total",
        "node site plane direction",
        "Payload sent and received by the node. `plane` is `ctl` for the agent's control messages, "
        "and `data` for all its workers.",
    ),
    _gauge(
        "fog_link_day_bytes",
        "node site",
        "IP bytes that the node's agent and workers have sent and received since its midnight.",
    ),
    _gauge("fog_link_month_bytes", "node site", "The same since the first day of its month."),
    _gauge(
        "fog_link_month_limit_bytes", "node site", "The limit on those bytes in the node's policy. Absent without one."
    ),
    _gauge(
        "fog_link_reconnections",
        "node site",
        "Times that the agent has lost its broker and reached it again since it started.",
    ),
    _gauge(
        "fog_link_rate_bytes_per_second",
        "node site direction",
        "Rate of the node's link in one direction, as measured when a transfer last filled it.",
    ),
    _gauge("fog_link_rtt_seconds", "node site", "Round-trip time between the node and its broker."),
    _gauge(
        "fog_link_bandwidth_bytes_per_second",
        "node site",
        "Bandwidth between the node and its broker, as placement uses it: "
        "from the agent's probe, and later from large transfers.",
    ),
    _counter(
        "fog_site_carbon_grams_total",
        "site",
        "CO2 emissions of the site's nodes, calculated from their energy and `energy.gco2_per_kwh`.",
    ),
    # -- jobs ------------------------------------------------------------------------------
    _gauge("fog_job_state", "job state", "1 for the job's current state."),
    _gauge("fog_job_round", "job", "The job's current round, or its last one."),
    _gauge("fog_job_rounds", "job", "Number of rounds that the job is configured to run."),
    _gauge("fog_job_round_seconds", "job", "Duration of the last completed round."),
    _gauge(
        "fog_job_step_seconds",
        "job",
        "Measured time of a training step, including its share of the round's other work. "
        "This is the mean over the completed rounds.",
    ),
    _gauge(
        "fog_job_predicted_step_seconds",
        "job",
        "Time of a training step as placement predicted it. Absent if the method's costs are not known.",
    ),
    _gauge("fog_job_wall_seconds", "job", "Time since training began."),
    _gauge(
        "fog_job_progress_timestamp_seconds",
        "job",
        "Unix time at which the job last completed a round or changed its state, by the coordinator's clock.",
    ),
    _gauge(
        "fog_job_epsilon_spent", "job", "With differential privacy, the largest ε that the job has spent on any node."
    ),
    _gauge("fog_job_epsilon_limit", "job", "The job's `privacy.dp.epsilon`."),
    _gauge("fog_job_loss", "job", "Training loss of the last round."),
    # A "Learner" is training code that the user supplies, and "headline" stands for the job's primary metrics.
    _gauge(
        "fog_job_accuracy",
        "job",
        "Accuracy in the last evaluation, from 0 to 1. "
        "A Learner's accuracy in percent appears only in `fog_job_headline`.",
    ),
    # These two are for reinforcement learning, in which the agents of a job form one team.
    _gauge("fog_job_return", "job", "Mean return (the sum of the team's rewards) in the last evaluation episodes."),
    _gauge(
        "fog_job_served_ratio",
        "job",
        "Fraction of the environment's requests that were served in the last evaluation episodes.",
    ),
    _gauge(
        "fog_job_headline",
        "job name",
        "Last value of each metric that the job names, or else of its method's main metrics.",
    ),
    # In these two, a source is one of several data holders whose features a model combines. SLOT is its number.
    _gauge(
        "fog_job_source_adds",
        "job source",
        "How much better the job's first metric is with a source than without it, at the last measurement. "
        "`source` is the name in `data.views`, or else `source-SLOT`.",
    ),
    _gauge(
        "fog_job_source_share",
        "job source",
        "A source's share of the weights with which the model combines its sources, from 0 to 1.",
    ),
    _gauge(
        "fog_job_consensus_error",
        "job",
        "Largest disagreement that remains after neighbours have averaged their models.",
        measured="most",
    ),
    _gauge("fog_job_stragglers", "job", "Tasks that the current round is waiting for, although others have answered."),
    _gauge(
        "fog_job_staleness_rounds",
        "job",
        "Staleness of the oldest update in the last aggregate, in rounds. "
        "Only methods that accept late updates have it.",
        measured="root",
    ),
    _gauge(
        "fog_job_codec_nodes",
        "job codec reason",
        "Nodes to which `compression.up: auto` has assigned each codec. `reason` is why they do not send more: "
        "`free` (they have the most accurate codec), `time` (the round would take longer), "
        "`price` (too many joules or bytes), `steady` (too little gain), `late` (they miss rounds) "
        "or `named` (by `compression.schedule`).",
    ),
    _gauge("fog_job_view", "job", "View number of the job. It rises when the placement of the tasks changes."),
    _counter(
        "fog_job_bytes_total",
        "job plane direction",
        "Payload sent and received by the job's workers. `plane` is `up` or `down` (between tiers), `d2d` (within a "
        "site) or `cast` (broadcasts). A broadcast counts once as sent, and once for each receiver as received.",
    ),
    _counter(
        "fog_job_link_bytes_total",
        "job direction",
        "What the links of the job's nodes have carried for it: "
        "the IP bytes that its workers have `sent` and `received`, and the bytes of its files that were `downloaded`.",
    ),
    _counter(
        "fog_job_messages_total", "job plane direction", "Messages sent and received by the job's workers, by plane."
    ),
    _counter("fog_job_ideal_bytes_total", "job", "Bytes of the tensors alone, without headers or retransmissions."),
    _counter("fog_job_repaired_chunks_total", "job", "Chunks of messages that had to be sent again."),
    # "Letters" is an older word for messages.
    _counter(
        "fog_job_rejected_letters_total",
        "job",
        "Messages between tasks that were rejected as malformed, "
        "or because they came from an older view or a replaced worker.",
    ),
    _counter(
        "fog_job_refused_updates_total",
        "job reason",
        "Updates that were not aggregated. `reason` is `late`, `repeated`, "
        "`bad` (invalid) or `troubled` (the trainer reported a problem).",
    ),
    _counter("fog_job_restored_tasks_total", "job", "Tasks that resumed from a checkpoint."),
    _counter("fog_job_op_seconds_total", "job op", "Time spent in tensor computations, by kind of op."),
    _counter(
        "fog_job_energy_joules_total",
        "job role source use",
        "The job's share of its nodes' energy. `use` is `prepare`, `compute`, `send`, `receive`, `idle`, `tail` or "
        "`unknown`. If a worker has several roles, compute is divided by their computing time and the rest equally. "
        "The role `none` is a worker that only holds replicas.",
    ),
    _gauge(
        "fog_job_budget_used_ratio",
        "job budget",
        "Fraction of a budget that has been used. The job stops at 1. `budget` is `time`, `bytes` or `joules`, "
        "or for the node that used most, `node_cpu`, `node_bytes` or `node_joules`.",
    ),
    # -- workers: one job on one node ------------------------------------------------------
    _gauge("fog_task_round", "job node role", "Current round of the node's task with this role."),
    _gauge(
        "fog_worker_awaited",
        "job node",
        "1 while the current round is waiting for a task on this node although others have answered, otherwise 0.",
    ),
    _gauge(
        "fog_worker_spool_bytes",
        "job node",
        "Bytes of the updates that the worker keeps because no checkpoint of the root includes them yet.",
    ),
    _gauge("fog_worker_queued_ops", "job node", "Computations waiting in the worker's queue."),
    _gauge(
        "fog_worker_resident_bytes", "job node", "Resident memory of the worker, or its part of the shared process."
    ),
    _gauge("fog_worker_step_seconds", "job node", "Time for which the node computes in one training step."),
    *SERVING_METRICS,
)
METRICS_BY_NAME: Final = {metric.name: metric for metric in METRICS}

# -- histograms ----------------------------------------------------------------------------

ACK_BUCKET_BOUNDS: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0)
ROUND_BUCKET_BOUNDS: Final = (0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0, 3600.0)
ACK_SUM_COUNTER: Final = "ack_seconds"


def ack_counter(value: float) -> str:
    """Return the name of the (non-cumulative) bucket that counts an acknowledgement after `value` seconds."""
    return ACK_COUNTERS[bisect_left(ACK_BUCKET_BOUNDS, value)]


ACK_COUNTERS: Final = tuple(f"ack_seconds_le_{bound:g}" for bound in (*ACK_BUCKET_BOUNDS, math.inf))

# -- counters of workers -------------------------------------------------------------------

RefusalReason = Literal["late", "repeated", "bad", "troubled"]
"""Why an update, or a part of one, was not aggregated. `troubled` means that the trainer reported a problem."""


def refused_counter(reason: str, name: str = "") -> str:
    """Return the name of a worker's counter for refused items called `name`.

    Without a name, the result is the prefix of all counters with that reason.
    """
    return f"refused/{reason}/{name}"


CodecReason = Literal["free", "time", "price", "steady", "late", "named"]
"""Why a node does not use a more accurate codec.

With `free` it already has the most accurate one. Otherwise a more accurate one would lengthen the round (`time`), cost
too many joules or bytes (`price`) or gain too little (`steady`), or the node misses rounds (`late`).
With `named`, `compression.schedule` has chosen.
"""


def codec_gauge(codec: str, reason: str) -> str:
    """Return the name of the root's gauge for the number of nodes with this codec and reason."""
    return f"codec/{codec}/{reason}"


PLANES: Final = ("up", "down", "d2d", "cast")
"""The kinds of a job's traffic: up and down between tiers, device to device within a site, and broadcasts."""
DIRECTIONS: Final = ("sent", "received")
PREPARE_USE: Final = "prepare"
"""The label `use` of the joules that a job spends before its tasks run."""
ENERGY_USES: Final = ("idle", "compute", "send", "receive", "tail")
"""What energy is spent on. `tail` is the time for which a radio stays awake after its last byte."""
UNKNOWN_USE: Final = "unknown"
"""The label `use` of joules that an agent cannot split because it has no energy model."""
TRAINING_USES: Final = ("compute", "send", "receive", UNKNOWN_USE)
"""Uses whose sum is a job's energy."""
ENERGY_SOURCES: Final = ("measured", "fitted", "modelled")
"""Where an energy figure comes from: a sensor, a sensor with a correction, or a model of the node."""


def joules_counter(source: str, use: str) -> str:
    """Return the name of an agent's energy counter."""
    return f"joules/{source}/{use}"


# -- a node --------------------------------------------------------------------------------

NODE_GAUGES: Final = {
    "cpu_ratio": "fog_node_cpu_ratio",
    "memory_used_bytes": "fog_node_memory_used_bytes",
    "memory_free_bytes": "fog_node_memory_free_bytes",
    "disk_free_bytes": "fog_node_disk_free_bytes",
    "temperature_celsius": "fog_node_temperature_celsius",
    "battery_ratio": "fog_node_battery_ratio",
    "rss_bytes": "fog_node_agent_resident_bytes",
    "power_watts": "fog_node_power_watts",
    "rtt_seconds": "fog_link_rtt_seconds",
    "bandwidth_bytes_per_second": "fog_link_bandwidth_bytes_per_second",
}
NODE_COUNTERS: Final[dict[str, tuple[str, tuple[str, ...]]]] = {
    DISK_WRITTEN_COUNTER: ("fog_node_disk_written_bytes_total", ()),
    **{
        f"{plane}_{direction}_bytes": ("fog_node_bytes_total", (plane, direction))
        for plane in ("ctl", "data")
        for direction in DIRECTIONS
    },
    **{
        joules_counter(source, use): ("fog_node_energy_joules_total", (source, "idle" if use == "tail" else use))
        for source in ENERGY_SOURCES
        for use in (*ENERGY_USES, UNKNOWN_USE)
    },
}
"""Maps a node's counter to its metric and trailing labels. The radio's tail counts as idle, to save series."""


def add_sample(samples: Samples, metric: str, value: float | None, *labels: str) -> None:
    """Add one sample, unless its value is unknown."""
    if value is not None:
        samples.setdefault(metric, []).append((labels, float(value)))


def add_node_samples(
    samples: Samples, node: str, site: str, gauges: Mapping[str, float], totals: Mapping[str, float]
) -> None:
    """Add the samples of a node's gauges and of its counters, `totals`."""
    labels = (node, site)
    for name, metric in NODE_GAUGES.items():
        add_sample(samples, metric, gauges.get(name), *labels)
    sums: dict[tuple[str, tuple[str, ...]], float] = {}
    # What only a job adds to begins at 0, because Prometheus's `rate` ignores a series' first sample.
    sources = [source for source in ENERGY_SOURCES if joules_counter(source, "idle") in totals]
    zeros = [joules_counter(source, use) for source in sources for use in ("compute", "send", "receive")]
    zeros += [f"data_{direction}_bytes" for direction in DIRECTIONS if f"ctl_{direction}_bytes" in totals]
    for name, value in {**dict.fromkeys(zeros, 0.0), **totals}.items():
        if (series := NODE_COUNTERS.get(name)) is not None:
            sums[series] = sums.get(series, 0.0) + value
    for (metric, extra_labels), value in sums.items():
        add_sample(samples, metric, value, *labels, *extra_labels)


def add_link_samples(samples: Samples, node: str, site: str, link: LinkReport | None) -> None:
    """Add the samples of what a node has measured of its network link to the broker."""
    if link is None:
        return
    for metric, value, *direction in (
        ("fog_link_day_bytes", link.day_bytes),
        ("fog_link_month_bytes", link.month_bytes),
        ("fog_link_month_limit_bytes", link.max_month_bytes),
        ("fog_link_reconnections", link.reconnections),
        ("fog_link_rate_bytes_per_second", link.up_bytes_per_s, "sent"),
        ("fog_link_rate_bytes_per_second", link.down_bytes_per_s, "received"),
    ):
        add_sample(samples, metric, value, node, site, *direction)


WORKER_GAUGES: Final = {
    "spool_bytes": "fog_worker_spool_bytes",
    "ops_queued": "fog_worker_queued_ops",
    "rss_bytes": "fog_worker_resident_bytes",
    "step_seconds": "fog_worker_step_seconds",
}
"""Maps the name of a worker's gauge to its metric. The spool holds sent updates that may have to be sent again."""


def add_worker_samples(samples: Samples, job: str, node: str, gauges: Mapping[str, float]) -> None:
    for name, metric in WORKER_GAUGES.items():
        add_sample(samples, metric, gauges.get(name), job, node)


def add_histogram(
    samples: Samples,
    name: str,
    bounds: tuple[float, ...],
    counts: Iterable[float],
    total: float,
    labels: tuple[str, ...] = (),
) -> None:
    """Add the samples of a histogram.

    `counts` holds the observations in each bucket. It is not cumulative, and has one more entry than `bounds`. `total`
    is the sum of all observed values.
    """
    cumulative_count = 0.0
    buckets = samples.setdefault(f"{name}_bucket", [])
    for bound, count in zip((*bounds, math.inf), counts, strict=True):
        cumulative_count += count
        buckets.append(((*labels, "+Inf" if bound == math.inf else f"{bound:g}"), cumulative_count))
    samples.setdefault(f"{name}_sum", []).append((labels, total))
    samples.setdefault(f"{name}_count", []).append((labels, cumulative_count))


# -- series --------------------------------------------------------------------------------


class SeriesSpec(NamedTuple):
    """A name that a query can ask for, and its labels in order."""

    name: str
    labels: tuple[str, ...]


def series_specs(metric: Metric) -> Iterator[SeriesSpec]:
    if metric.kind == "histogram":
        yield SeriesSpec(f"{metric.name}_bucket", (*metric.labels, "le"))
        yield SeriesSpec(f"{metric.name}_sum", metric.labels)
        yield SeriesSpec(f"{metric.name}_count", metric.labels)
    else:
        yield SeriesSpec(metric.name, metric.labels)


def series_names() -> list[str]:
    """Return every name that a query can ask for, sorted."""
    return sorted(spec.name for metric in METRICS for spec in series_specs(metric))
