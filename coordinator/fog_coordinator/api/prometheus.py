"""Collects the Prometheus samples of a fleet from the coordinator's state (the `Core`), on the thread that owns it.

A node that has left keeps `fog_node_up 0` and the time when it was last seen. Its other series disappear once it has
missed three reports. Jobs are shown until some minutes after their end, so that their last values are scraped. Counters
are shown as the journal has them (`persisted_…`), so a scrape writes nothing and a crash never makes a counter fall.

Some metric names keep older words: "headline" is a job's primary metric, "letters" are messages, and "view" is the
version of a job's placement.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Final, get_args

from fog_common.errors import ConfigError
from fog_common.grouping import grouped
from fog_common.telemetry.inference_counters import add_request_samples
from fog_common.telemetry.metrics import (
    ACK_BUCKET_BOUNDS,
    ACK_COUNTERS,
    ACK_SUM_COUNTER,
    DIRECTIONS,
    ENERGY_SOURCES,
    MAX_EXPORTED_MACHINES,
    METRICS,
    PLANES,
    PREPARE_USE,
    ROUND_BUCKET_BOUNDS,
    TRAINING_USES,
    CodecReason,
    RefusalReason,
    Samples,
    add_histogram,
    add_link_samples,
    add_node_samples,
    add_sample,
    add_worker_samples,
    codec_gauge,
    refused_counter,
)
from fog_common.telemetry.source_metrics import add_source_counter_samples, add_source_gauge_samples
from fog_common.wire.api.alarms import AlarmKind, Machine, MachineState
from fog_common.wire.api.states import ENDED_STATES, JOB_STATES, NODE_STATES, PLACED_STATES
from fog_common.wire.clocks import MAX_CLOCK_SKEW_S
from fog_common.wire.control.link_report import DOWNLOADED_COUNTER, LINK_RECEIVED_COUNTER, LINK_SENT_COUNTER
from fog_common.wire.serving.monitoring import DriftCause, MonitorState
from fog_coordinator.api import job_status, plans
from fog_coordinator.api.alarms import machine_list
from fog_coordinator.api.certificate_ends import certificate_ends
from fog_coordinator.api.nodes import clock_skew_s
from fog_coordinator.api.primary_metrics import last_metric_value, primary_metrics_of
from fog_coordinator.api.source_values import source_infos
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.history import RoundHistory
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.privacy_spent import job_privacy
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.jobs.source_reports import current_sources
from fog_coordinator.state.jobs.worker_reports import READY, workers_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import NodeTable
from fog_learning.core.costs.codec_levels import ALL_ROUNDS_BY_SCHEME
from fog_learning.core.method import ACCURACY
from fog_learning.core.op import Op


def add_serving(samples: Samples, entry: JobEntry, node_table: NodeTable, reporting_nodes: set[str]) -> None:
    """Add the samples of a serving job. `reporting_nodes` are the nodes that have reported recently.

    The job's `roster` lists the nodes that take requests. During a rollout of another model version, *shadowed*
    requests are also copied to that version, to see whether its answers agree.
    """
    job = entry.job
    serving = job.serving
    if serving is None:
        return

    def add(metric: str, value: float | None, *labels: str) -> None:
        add_sample(samples, metric, value, job.id, *labels)

    add_request_samples(samples, job.id, entry.persisted_counters.sums, entry.persisted_counters.requests)
    states = {
        node: serving_state(job, node_table.get(node)) for node in sorted(reporting_nodes.intersection(job.roster))
    }
    answering = {node: state for node, state in states.items() if state and state.active_version}
    if answering or not any(map(job.involves, node_table.needing_upgrade)):  # or else it is unknown
        add("fog_serving_answering_nodes", len(answering))
    for node, state in answering.items():
        add("fog_serving_version", state.active_version, node, serving.model)
        monitor = state.monitor or MonitorState()
        drift = monitor.drift
        if drift and (drift.feature or drift.state != "learning"):  # a window has been compared
            is_drifting = drift.state == "drifting"
            add("fog_serving_drift_ratio", drift.distance, node)
            add("fog_serving_drifting", is_drifting, node)
            for cause in get_args(DriftCause):
                add("fog_serving_drift_cause", is_drifting and cause == (drift.cause or "changed"), node, cause)
            add("fog_serving_drift_score", drift.score, node)
        if capture := monitor.capture:  # the requests that the node stores for retraining
            add("fog_serving_captured_rows", capture.rows, node)
            add("fog_serving_labelled_rows", capture.labelled, node)
            add("fog_serving_accuracy_ratio", capture.accuracy, node)
    _add_sources(samples, entry, node_table, states)
    for labels, joules in _request_joules(entry).items():
        add("fog_serving_request_joules", joules, *labels)
    if (rollout := serving.rollout) is not None:
        add("fog_rollout_state", 1, str(rollout.new_version), rollout.phase)
        add("fog_rollout_stuck_nodes", len(rollout.stuck_nodes))
        add("fog_rollout_shadowed_requests", rollout.shadow_counts.requests)
        if rollout.shadow_counts.requests:
            add("fog_rollout_agreement_ratio", rollout.shadow_counts.agreed / rollout.shadow_counts.requests)


def _add_sources(samples: Samples, entry: JobEntry, node_table: NodeTable, reporting_members: Iterable[str]) -> None:
    """Add the samples of the cameras and sensors that feed a serving job. Those of a paused job are not read."""
    job = entry.job
    for name, counters in entry.persisted_counters.sources.items():
        add_source_counter_samples(samples, job.id, name, counters)
    if not job.source_names or job.state not in PLACED_STATES:
        return
    for node in node_table.known(reporting_members):
        if not node.leaving:
            add_source_gauge_samples(samples, job.id, node.node, *current_sources(job, node))


def _request_joules(entry: JobEntry) -> dict[tuple[str, str], float]:
    """Return the mean joules per request, by energy source and "work" or "idle", on nodes with known energy.

    The counters are keyed `role/source/use`: the kind of task, how the energy is known (such as measured or modelled),
    and what it was spent on. Computing, sending and receiving (TRAINING_USES) are work in a serving job too. Energy
    that was spent before the tasks ran (PREPARE_USE) is left out.
    """
    requests = sum(count for node, count in entry.persisted_counters.requests.items() if node in entry.job.node_joules)
    means = defaultdict[tuple[str, str], float](float)
    for key, joules in entry.persisted_counters.energy_by.items():
        _, source, use = key.split("/")
        if requests >= 1 and use != PREPARE_USE:
            labels = (source, "work" if use in TRAINING_USES else "idle")
            means[labels] += joules / requests
    return means


MAX_MISSED_REPORTS: Final = 3
"""After this many missed reports, a node's measurements are no longer shown."""
MAX_LEDGERS_PER_NODE: Final = 16
"""The number of a node's privacy ledgers (its spending for each data set) that get their own series."""
WORKER_GAUGE_METRICS: Final = tuple(metric for metric in METRICS if metric.measured)
"""The gauges of a job whose values its workers report."""


class MetricsExporter:
    """Builds the samples for one scrape. Only the thread that owns the core may call `collect`.

    It remembers what removed jobs and nodes have added to the fleet's histograms and totals, so that those never fall.
    """

    def __init__(self, core: Core) -> None:
        self._core = core
        self._round_buckets = [0.0] * (len(ROUND_BUCKET_BOUNDS) + 1)
        self._round_sum_s = 0.0
        self._last_timed_round: dict[int, int] = {}
        """Each job's newest round in the histogram, by `Job.order`, a number that unlike a name is never reused."""
        self._acks_by_job: dict[int, dict[str, float]] = {}
        """The last seen acknowledgement counters, by `Job.order`."""
        self._removed_job_acks: dict[str, float] = {}
        self._carbon_by_node: dict[str, dict[str, float]] = {}
        """The last seen grams of carbon, by node and then by site."""
        self._removed_node_carbon: dict[str, float] = {}
        """The grams of removed nodes by site, without which a site's total would fall."""
        self._sent_by_job = {entry.job.order: entry.persisted_counters.sent for entry in core.job_table}
        self._fleet_bytes = dict.fromkeys(PLANES, 0.0)
        """It begins at 0, because Prometheus's `rate` ignores the first sample, which is all of a short job."""

    def collect(
        self, now: float, *, connected: bool, rejected: Mapping[str, int], traffic: Mapping[str, int] | None = None
    ) -> Samples:
        """Return all samples at `now`.

        `rejected` counts the messages that the service dropped, by reason. `traffic` counts its bytes, by direction.
        """
        core = self._core
        samples = Samples()
        add = partial(add_sample, samples)
        add("fog_build_info", 1, core.version or "unknown")
        add("fog_broker_up", connected)
        add("fog_coordinator_clock_timestamp_seconds", core.wall_clock.unix_time(now))
        add("fog_coordinator_storage_up", not core.storage_problems)
        with suppress(OSError):
            add("fog_coordinator_disk_free_bytes", core.files.store.free_bytes())
        if core.started_at is not None:
            add("fog_coordinator_start_timestamp_seconds", core.wall_clock.unix_time(core.started_at))
        samples["fog_coordinator_rejected_messages_total"] = [
            ((reason,), float(count)) for reason, count in sorted(rejected.items())
        ]
        samples["fog_coordinator_bytes_total"] = [
            ((direction,), float(count)) for direction, count in (traffic or {}).items()
        ]
        nodes = list(core.node_table)
        for state in NODE_STATES:
            add("fog_nodes", sum(node.state == state for node in nodes), state)
        for state in JOB_STATES:
            add("fog_jobs", sum(job_status.displayed_state(core, job) == state for job in core.job_table.jobs), state)
        reporting_nodes = {node.node for node in nodes if self._has_recent_report(now, node)}
        self._add_nodes(samples, nodes, reporting_nodes)
        self._add_certificates_and_clocks(samples, now, nodes)
        for job in core.job_table.jobs:
            if job_status.is_recent(job, now):
                self._add_job(samples, now, job, reporting_nodes)
        self._add_histograms(samples)
        self._add_fleet_bytes(samples)
        add_alarm_samples(samples, core, now)
        return samples

    def _has_recent_report(self, now: float, node: Node) -> bool:
        rules = self._core.rules
        interval_s = rules.slow_heartbeat_s if node.slow_heartbeats else rules.heartbeat_s
        return node.last_heartbeat_at > 0.0 and now - node.last_message_at <= MAX_MISSED_REPORTS * interval_s

    # -- nodes -----------------------------------------------------------------------------

    def _add_certificates_and_clocks(self, samples: Samples, now: float, nodes: list[Node]) -> None:
        """Add the ends of the certificates that are renewed by hand, and series for overdue renewals and wrong clocks."""
        core = self._core
        # A renewal is overdue once less than a quarter of a certificate's lifetime remains.
        overdue_at = core.wall_clock.unix_time(now) + core.rules.certificate_s / 4
        for node in nodes:
            if (holder := node.certificate_holder) is not None and holder.expires_at < overdue_at and not node.revoked:
                add_sample(samples, "fog_certificate_end_timestamp_seconds", holder.expires_at, holder.name)
        for end in certificate_ends(core):
            add_sample(samples, "fog_certificate_end_timestamp_seconds", end.ends_at, end.holder)
        for node in nodes:
            skew_s = clock_skew_s(core, node) or 0.0
            if abs(skew_s) > MAX_CLOCK_SKEW_S:
                add_sample(samples, "fog_clock_lead_seconds", skew_s, node.node)

    def _add_nodes(self, samples: Samples, nodes: list[Node], reporting_nodes: set[str]) -> None:
        up_samples = samples.setdefault("fog_node_up", [])
        last_seen_samples = samples.setdefault("fog_node_last_seen_timestamp_seconds", [])
        for name in sorted(self._carbon_by_node.keys() - {node.node for node in nodes}):
            _add_counts(self._removed_node_carbon, self._carbon_by_node.pop(name))
        carbon = dict(self._removed_node_carbon)
        for node in nodes:
            labels = (node.node, node.profile.site)
            up_samples.append((labels, float(node.needs_upgrade or (node.online and node.node in reporting_nodes))))
            if node.stopped or node.revoked:
                add_sample(samples, "fog_node_stopped", 1, *labels)
            if node.last_message_at:
                last_seen_samples.append((labels, self._core.wall_clock.unix_time(node.last_message_at)))
            if grams := node.persisted_totals.get("carbon_g"):
                self._carbon_by_node[node.node] = {node.profile.site: grams}
                _add_counts(carbon, self._carbon_by_node[node.node])
            if node.node in reporting_nodes:
                add_node_samples(samples, *labels, node.measurements, node.persisted_totals)
                add_link_samples(samples, *labels, node.link)
                # A ledger is labelled with its data set and the unit that differential privacy protects.
                ledgers = {
                    (ledger.data[:64], ledger.unit): ledger for ledger in node.privacy_ledgers if not ledger.problem
                }
                for key, ledger in list(ledgers.items())[:MAX_LEDGERS_PER_NODE]:
                    add_sample(samples, "fog_data_epsilon_spent", ledger.epsilon_spent, *labels, *key)
                    add_sample(samples, "fog_data_epsilon_budget", ledger.budget, *labels, *key)
        samples["fog_site_carbon_grams_total"] = [((site,), grams) for site, grams in sorted(carbon.items())]

    # -- jobs ------------------------------------------------------------------------------

    def _add_job(self, samples: Samples, now: float, job: Job, reporting_nodes: set[str]) -> None:
        core = self._core
        entry = core.job_table[job.id]
        history = entry.history

        def add(metric: str, value: float | None, *labels: str) -> None:
            add_sample(samples, metric, value, job.id, *labels)

        add("fog_job_state", 1.0, job_status.displayed_state(core, job))
        add("fog_job_view", job.view)
        add("fog_job_wall_seconds", job.wall_s(now) if job.started_at is not None else None)
        newest_round = history.rounds.get(history.newest_round)
        if job.serves:  # without rounds it cannot stall
            add_serving(samples, entry, core.node_table, reporting_nodes)
        else:
            add("fog_job_round", job_status.current_round(core, job))
            add("fog_job_rounds", job.rounds)
            # `job.since` is when the job entered its current state.
            progress_at = max(job.since, newest_round.received_at if newest_round else 0.0)
            # Rounds that wait for their checkpoint are no stall, so progress counts as ongoing for one such interval.
            checkpoint_interval_s = job.spec.get("checkpoint", {}).get("every_s", 0.0)
            add(
                "fog_job_progress_timestamp_seconds",
                core.wall_clock.unix_time(max(progress_at, min(now, progress_at + checkpoint_interval_s))),
            )
        if newest_round:
            add("fog_job_round_seconds", _round_duration_s(history, history.newest_round))
        if job.plan is not None:  # the placement's prediction of the time for one training step
            add("fog_job_predicted_step_seconds", job.plan.seconds)
            measured = plans.measure_step_costs(job, history)
            add("fog_job_step_seconds", measured.step_s if measured else None)
        for primary_metric in primary_metrics_of(entry):
            value = last_metric_value(history, primary_metric.name)
            add("fog_job_headline", value, primary_metric.name)
            # `metric` names a gauge of its own, if it has one. A user's training code may report accuracy in percent.
            is_in_percent = primary_metric.metric == ACCURACY.metric and value is not None and value > 1
            if primary_metric.metric and not is_in_percent:
                add(primary_metric.metric, value)
        # For a model that combines data sources: how much each improves the metric, and its share of the weights.
        for contribution in source_infos(entry):
            add("fog_job_source_adds", contribution.adds, contribution.name)
            add("fog_job_source_share", contribution.share, contribution.name)
        persisted = entry.persisted_counters
        sums = persisted.sums
        # A plane is a route: up or down the aggregation tree, device to device, or broadcast.
        for plane in PLANES:
            for direction in DIRECTIONS:
                count = getattr(persisted.sent, plane) if direction == "sent" else sums.get(f"received_bytes/{plane}")
                if count:
                    add("fog_job_bytes_total", count, plane, direction)
                add("fog_job_messages_total", sums.get(f"{direction}_messages_{plane}"), plane, direction)
        for direction, counter in (
            ("sent", LINK_SENT_COUNTER),
            ("received", LINK_RECEIVED_COUNTER),
            ("downloaded", DOWNLOADED_COUNTER),
        ):
            add("fog_job_link_bytes_total", sums.get(counter), direction)
        add("fog_job_ideal_bytes_total", persisted.ideal_bytes)  # tensors alone, without any overhead
        add("fog_job_repaired_chunks_total", _sum_with_prefix(sums, "repaired_"))
        add("fog_job_rejected_letters_total", _sum_with_prefix(sums, "rejected_"))
        add("fog_job_restored_tasks_total", sums.get("restored_total", 0.0))
        for reason in get_args(RefusalReason):
            add("fog_job_refused_updates_total", _sum_with_prefix(sums, refused_counter(reason)), reason)
        for family, seconds in op_seconds(sums, _method_ops(entry)).items():
            add("fog_job_op_seconds_total", seconds, family)
        for key, joules in persisted.energy_by.items():
            role, source, use = key.split("/")
            if source in ENERGY_SOURCES:
                add("fog_job_energy_joules_total", joules, role, source, use)
        if privacy := job_privacy(entry):
            add("fog_job_epsilon_spent", privacy.epsilon_spent)
            add("fog_job_epsilon_limit", privacy.epsilon)
        for budget in job_status.budget_usages(core, job, now):
            add("fog_job_budget_used_ratio", budget.ratio if budget.used is not None else None, budget.budget)
        if job.state not in ENDED_STATES:
            self._add_workers(samples, job, reporting_nodes)

    def _add_workers(self, samples: Samples, job: Job, reporting_nodes: set[str]) -> None:
        workers = {
            name: worker
            for name, worker in workers_of(job, self._core.node_table, job.participants() & reporting_nodes).items()
            if worker.phase == READY
        }
        for name, worker in workers.items():
            add_worker_samples(samples, job.id, name, worker.gauges)
        if job.serves:
            return
        # A task has a `since_view` once it has been placed.
        states = {
            (name, state.task): state for name, worker in workers.items() for state in worker.tasks if state.since_view
        }
        reported = [(each, state) for each in job.assignments if (state := states.get((each.node, each.task)))]
        root_nodes = {each.node: state for each, state in reported if each.task == job.root}  # one, or none
        samples.setdefault("fog_task_round", []).extend(
            ((job.id, *labels), float(max(rounds)))
            for labels, rounds in grouped(((each.node, each.role), state.round) for each, state in reported).items()
        )
        for metric in WORKER_GAUGE_METRICS:
            name = metric.name.removeprefix("fog_job_")
            # "most" is the maximum over all workers, as opposed to the value of the root's worker.
            nodes = workers if metric.measured == "most" else root_nodes
            if values := [workers[node].gauges[name] for node in nodes if name in workers[node].gauges]:
                add_sample(samples, metric.name, max(values), job.id)
        for root_node, root in root_nodes.items():
            # The keys are the compression schemes among which a job can choose automatically.
            for codec, reason in product(map(str, ALL_ROUNDS_BY_SCHEME), get_args(CodecReason)):
                if count := workers[root_node].gauges.get(codec_gauge(codec, reason)):
                    add_sample(samples, "fog_job_codec_nodes", count, job.id, codec, reason)
            # The tasks that the root waits for (`who`) count as stragglers once it has some of their peers' updates.
            awaited_tasks = set(root.waiting.who) if root.waiting and root.waiting.have else set()
            add_sample(samples, "fog_job_stragglers", len(awaited_tasks), job.id)
            non_root_nodes = {assignment.node for assignment in job.assignments if assignment.task != job.root}
            awaited_nodes = {assignment.node for assignment in job.assignments if assignment.task in awaited_tasks}
            samples.setdefault("fog_worker_awaited", []).extend(
                ((job.id, node), float(node in awaited_nodes)) for node in sorted(non_root_nodes & reporting_nodes)
            )

    # -- the whole fleet -------------------------------------------------------------------

    def _add_fleet_bytes(self, samples: Samples) -> None:
        before = self._sent_by_job
        self._sent_by_job = {entry.job.order: entry.persisted_counters.sent for entry in self._core.job_table}
        for (order, sent), plane in product(self._sent_by_job.items(), PLANES):
            self._fleet_bytes[plane] += max(0, getattr(sent, plane) - getattr(before.get(order), plane, 0))
        samples["fog_fleet_bytes_total"] = [((plane,), count) for plane, count in self._fleet_bytes.items()]

    def _add_histograms(self, samples: Samples) -> None:
        for entry in self._core.job_table:
            self._observe_round_durations(entry.job.order, entry.history)
        for order in sorted(self._acks_by_job.keys() - {job.order for job in self._core.job_table.jobs}):
            _add_counts(self._removed_job_acks, self._acks_by_job.pop(order))
            self._last_timed_round.pop(order, None)
        total = dict(self._removed_job_acks)
        for entry in self._core.job_table:
            sums = entry.persisted_counters.sums
            self._acks_by_job[entry.job.order] = {
                counter: sums[counter] for counter in (*ACK_COUNTERS, ACK_SUM_COUNTER) if counter in sums
            }
            _add_counts(total, self._acks_by_job[entry.job.order])
        counts = [total.get(counter, 0.0) for counter in ACK_COUNTERS]
        add_histogram(samples, "fog_ack_round_trip_seconds", ACK_BUCKET_BOUNDS, counts, total.get(ACK_SUM_COUNTER, 0.0))
        add_histogram(
            samples, "fog_round_duration_seconds", ROUND_BUCKET_BOUNDS, self._round_buckets, self._round_sum_s
        )

    def _observe_round_durations(self, order: int, history: RoundHistory) -> None:
        """Add the new rounds to the histogram. A round that is repeated after a rollback counts once."""
        last_timed = self._last_timed_round.get(order, 0)
        if history.newest_round <= last_timed:
            return
        for closed_round in history.rounds_after(last_timed):
            if (seconds := _round_duration_s(history, closed_round.record.round)) is not None:
                self._round_buckets[bisect_left(ROUND_BUCKET_BOUNDS, seconds)] += 1.0
                self._round_sum_s += seconds
        self._last_timed_round[order] = history.newest_round


def _round_duration_s(history: RoundHistory, number: int) -> float | None:
    """Return a round's duration, or None if the previous round is unknown. The job's clock is 0 when round 1 begins."""
    closed_at = history.rounds[number].record.closed_at
    if previous := history.rounds.get(number - 1):
        return max(0.0, closed_at - previous.record.closed_at)
    return closed_at if number <= 1 else None


def _method_ops(entry: JobEntry) -> tuple[Op, ...]:
    """Return the ops of the job's method, or none if this version cannot read the job's file."""
    try:
        return entry.method.ops
    except ConfigError:
        return ()


def op_seconds(sums: Mapping[str, float], ops: Iterable[Op]) -> dict[str, float]:
    """Sum the counters `op_NAME_seconds` by op family. An op that is not in `ops` counts as "other"."""
    families = {op.name: op.family for op in ops}
    seconds_by_family = defaultdict[str, float](float)
    for name, seconds in sums.items():
        if name.startswith("op_") and name.endswith("_seconds") and name != "op_seconds":
            family = families.get(name[len("op_") : -len("_seconds")], "other")
            seconds_by_family[family] += seconds
    return seconds_by_family


def _sum_with_prefix(sums: Mapping[str, float], prefix: str) -> float:
    return sum(value for name, value in sums.items() if name.startswith(prefix))


def _add_counts(total: dict[str, float], counts: Mapping[str, float]) -> None:
    for name, value in counts.items():
        total[name] = total.get(name, 0.0) + value


def add_alarm_samples(samples: Samples, core: Core, now: float) -> None:
    add = partial(add_sample, samples)

    for address, waiting, problem in core.alarms.notifier.backlogs():
        add("fog_notifications_waiting", waiting, address)
        add("fog_notifications_failing", bool(problem), address)
    listed, records = machine_list(core, now, core.alarms.conditions), core.alarms.records.open_records()
    if not listed.machines and not records:
        return
    states, kinds = Counter(each.state for each in listed.machines), Counter(each.kind for each in records)
    for state in get_args(MachineState):
        add("fog_machines", states[state], state)
    for kind in get_args(AlarmKind):
        add("fog_open_alarms", kinds[kind], kind)
    recent = [each for each in core.alarms.records.recent.values() if each.is_from_model and each.may_recur(listed.now)]
    sudden = {(each.machine, each.model) for each in recent if each.kind != "slow" and each.ended_at is None}
    paused = {
        (each.machine, each.model)
        for each in records
        if each.is_from_model and each.kind != "slow" and each.may_recur(listed.now)
    }
    # The state may still be that of a slow change which has just ended.
    only_slow = {(each.machine, each.model) for each in recent if each.kind == "slow"} - sudden
    slow = {(each.machine, each.model) for each in recent if each.kind == "slow" and each.stands}

    def may_alert(machine: Machine) -> bool:
        """A provisional alarm must not reach a phone through an alert rule either."""
        watch = core.alarms.watches.running(machine.model)
        return not (machine.learning and watch and not watch.notify_provisional)

    def is_in_alarm(machine: Machine) -> bool:
        key = (machine.machine, machine.model)
        return may_alert(machine) and ((machine.state == "alarm" and key not in only_slow) or key in paused)

    def rank(machine: Machine) -> tuple[bool, ...]:
        """Silenced machines never displace one that would alert. Among equals, the list has the worst state first."""
        is_fine = machine.state == "normal" and not machine.open_alarms
        return is_fine, machine.silenced_until is not None, not is_in_alarm(machine)

    for machine in sorted(listed.machines, key=rank)[:MAX_EXPORTED_MACHINES]:
        labels = (machine.job, machine.node, machine.site, machine.machine)
        add("fog_machine_state", 1, *labels, machine.state)
        add("fog_machine_in_alarm", is_in_alarm(machine), *labels)
        add("fog_machine_slow_change", may_alert(machine) and (machine.machine, machine.model) in slow, *labels)
        add("fog_machine_open_alarms", machine.open_alarms, *labels)
        add("fog_machine_silenced", machine.silenced_until is not None, *labels)
        add("fog_machine_score", machine.score, *labels)
