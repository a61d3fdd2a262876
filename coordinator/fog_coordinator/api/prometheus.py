"""The fleet as Prometheus sees it: samples collected from the core by the thread that owns it, rendered and kept for others.

A node that left keeps `fog_node_up 0` and the time when it was last seen; its other series go once it has missed three reports. Jobs
are shown until some minutes after their end, so that their last values are scraped. Counters are shown as the journal has them, so that
a scrape writes nothing and no kill makes one fall.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import product
from typing import Final, get_args

from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_common.telemetry.inference_counters import add_requests
from fog_common.telemetry.metrics import (
    ACK_COUNTERS,
    ACK_LE,
    ACK_SUM,
    DIRECTIONS,
    METRICS,
    PLANES,
    PREPARE,
    ROUND_LE,
    SOURCES,
    TRAINING,
    CodecReason,
    Reason,
    Samples,
    add_histogram,
    add_link,
    add_node,
    add_worker,
    bucket,
    codec_gauge,
    refused,
)
from fog_common.wire.api.states import ENDED, JOB_STATES, NODE_STATES
from fog_common.wire.clocks import AGREE_S
from fog_common.wire.control.link_report import DOWNLOADED, LINK_RECEIVED, LINK_SENT
from fog_common.wire.control.messages import TaskState
from fog_common.wire.serving.monitoring import MonitorState
from fog_coordinator.api import job_status, plans
from fog_coordinator.api.nodes import clock_lead_s
from fog_coordinator.api.primary_metrics import headline, last_number
from fog_coordinator.api.source_values import sources
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.history import History
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.privacy_spent import job_privacy
from fog_coordinator.state.jobs.serving_reports import serving_state
from fog_coordinator.state.jobs.worker_reports import READY, workers_of
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_learning.compression.auto.ladder import ROUNDS
from fog_learning.core.method import ACCURACY
from fog_learning.core.op import Op


def add_serving(samples: Samples, entry: Entry, registry: Registry, fresh: set[str]) -> None:
    """fresh: the nodes that have reported lately."""
    job, serving = entry.job, entry.job.serving
    if serving is None:
        return

    def add(metric: str, value: float, *labels: str) -> None:
        samples.setdefault(metric, []).append(((job.id, *labels), float(value)))

    add_requests(samples, job.id, entry.kept.sums, entry.kept.requests)
    states = {node: serving_state(job, registry.get(node)) for node in sorted(fresh.intersection(job.roster))}
    answering = {node: state.answering for node, state in states.items() if state is not None and state.answering}
    add("fog_serving_answering_nodes", len(answering))
    for node, version in answering.items():
        add("fog_serving_version", version, node, serving.model)
        monitor = ((state := states[node]) and state.monitor) or MonitorState()
        if monitor.drift and monitor.drift.state != "learning":
            add("fog_serving_drift_ratio", monitor.drift.distance, node)
            add("fog_serving_drifting", monitor.drift.state == "drifting", node)
        if capture := monitor.capture:
            add("fog_serving_captured_rows", capture.rows, node)
            add("fog_serving_labelled_rows", capture.labelled, node)
            if capture.accuracy is not None:
                add("fog_serving_accuracy_ratio", capture.accuracy, node)
    for labels, joules in _request_joules(entry).items():
        add("fog_serving_request_joules", joules, *labels)
    if (rollout := serving.rollout) is not None:
        add("fog_rollout_state", 1, str(rollout.new), rollout.phase)
        add("fog_rollout_stuck_nodes", sum(bool(trial.why) for trial in rollout.behind.values()))
        add("fog_rollout_shadowed_requests", rollout.counts.requests)
        if rollout.counts.requests:
            add("fog_rollout_agreement_ratio", rollout.counts.agreed / rollout.counts.requests)


def _request_joules(entry: Entry) -> dict[tuple[str, str], float]:
    """(source, work or idle) -> joules over the requests of the nodes that know their energy; {} without such a request."""
    requests = sum(count for node, count in entry.kept.requests.items() if node in entry.job.node_joules)
    means: dict[tuple[str, str], float] = {}
    for key, joules in entry.kept.energy_by.items():
        _, source, use = key.split("/")
        if requests >= 1 and use != PREPARE:
            labels = (source, "work" if use in TRAINING else "idle")
            means[labels] = means.get(labels, 0.0) + joules / requests
    return means


MISSED: Final = 3
"""Reports after which a node's measurements are no longer shown."""
MOST_LEDGERS: Final = 16
"""Of one node, that get series."""
MEASURED: Final = tuple(metric for metric in METRICS if metric.measured)


class Exporter:
    """collect() is called by the owner of the core. The sums of ended and forgotten jobs stay in the fleet's histograms."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._rounds = [0.0] * (len(ROUND_LE) + 1)
        self._rounds_s = 0.0
        self._timed: dict[int, int] = {}
        """Job.order, which a later job of the same name does not share -> newest round that is in the histogram"""
        self._acks: dict[int, dict[str, float]] = {}
        """Job.order -> its acknowledgements, as last seen"""
        self._acks_past: dict[str, float] = {}
        self._carbon: dict[str, dict[str, float]] = {}
        """node -> its grams under its site, as last seen"""
        self._carbon_past: dict[str, float] = {}
        """site -> grams of removed nodes, without which the site's sum would fall"""

    def collect(self, now: float, *, connected: bool, rejected: Mapping[str, int], traffic: Mapping[str, int] | None = None) -> Samples:
        """All samples at `now`. rejected: messages that the service dropped, by reason; traffic: bytes by direction."""
        core, samples = self._core, Samples()
        samples["fog_build_info"] = [((core.version or "unknown",), 1.0)]
        samples["fog_broker_up"] = [((), float(connected))]
        samples["fog_coordinator_clock_timestamp_seconds"] = [((), core.wall.at(now))]
        samples["fog_coordinator_storage_up"] = [((), float(not core.storage_problems))]
        with suppress(OSError):
            samples["fog_coordinator_disk_free_bytes"] = [((), float(core.files.store.free_bytes()))]
        if core.started_at is not None:
            samples["fog_coordinator_start_timestamp_seconds"] = [((), core.wall.at(core.started_at))]
        samples["fog_coordinator_rejected_messages_total"] = [((reason,), float(count)) for reason, count in sorted(rejected.items())]
        samples["fog_coordinator_bytes_total"] = [((direction,), float(count)) for direction, count in (traffic or {}).items()]
        nodes = list(core.registry)
        samples["fog_nodes"] = [((state,), float(sum(node.state == state for node in nodes))) for state in NODE_STATES]
        samples["fog_jobs"] = [((state,), float(sum(job_status.shown_state(core, job) == state for job in core.book.jobs))) for state in JOB_STATES]
        fresh = {node.node for node in nodes if self._fresh(now, node)}
        self._nodes(samples, nodes, fresh)
        self._certificates_and_clocks(samples, now, nodes)
        for job in core.book.jobs:
            if job_status.is_recent(job, now):
                self._job(samples, now, job, fresh)
        self._histograms(samples)
        return samples

    def _fresh(self, now: float, node: Node) -> bool:
        rules = self._core.rules
        return node.reported_at > 0.0 and now - node.spoke_at <= MISSED * (rules.slow_heartbeat_s if node.slow else rules.heartbeat_s)

    # -- nodes -----------------------------------------------------------------------------

    def _certificates_and_clocks(self, samples: Samples, now: float, nodes: list[Node]) -> None:
        """A healthy node gets no series."""
        core = self._core
        overdue_at = core.wall.at(now) + core.rules.certificate_s / 4
        holders = [node.holder for node in nodes if node.holder is not None and node.holder.expires_at < overdue_at and not node.revoked]
        for holder in holders + ([core.credentials.keys.own] if core.credentials.keys is not None else []):
            samples.setdefault("fog_certificate_end_timestamp_seconds", []).append(((holder.name,), holder.expires_at))
        for node in nodes:
            if abs(lead_s := clock_lead_s(core, node) or 0.0) > AGREE_S:
                samples.setdefault("fog_clock_lead_seconds", []).append(((node.node,), lead_s))

    def _nodes(self, samples: Samples, nodes: list[Node], fresh: set[str]) -> None:
        up, seen = samples.setdefault("fog_node_up", []), samples.setdefault("fog_node_last_seen_timestamp_seconds", [])
        for name in sorted(self._carbon.keys() - {node.node for node in nodes}):
            _add(self._carbon_past, self._carbon.pop(name))
        carbon = dict(self._carbon_past)
        for node in nodes:
            labels = (node.node, node.profile.site)
            up.append((labels, float(node.online and node.node in fresh)))
            if node.stopped or node.revoked:
                samples.setdefault("fog_node_stopped", []).append((labels, 1.0))
            if node.spoke_at:
                seen.append((labels, self._core.wall.at(node.spoke_at)))
            if grams := node.kept.get("carbon_g"):
                self._carbon[node.node] = {node.profile.site: grams}
                _add(carbon, self._carbon[node.node])
            if node.node in fresh:
                add_node(samples, *labels, node.measured, node.kept)
                add_link(samples, *labels, node.link)
                for key, ledger in list({(each.data[:64], each.unit): each for each in node.ledgers if not each.problem}.items())[:MOST_LEDGERS]:
                    for metric, value in (("fog_data_epsilon_spent", ledger.epsilon_spent), ("fog_data_epsilon_budget", ledger.budget)):
                        if value is not None:
                            samples.setdefault(metric, []).append(((*labels, *key), value))
        samples["fog_site_carbon_grams_total"] = [((site,), grams) for site, grams in sorted(carbon.items())]

    # -- jobs ------------------------------------------------------------------------------

    def _job(self, samples: Samples, now: float, job: Job, fresh: set[str]) -> None:
        core = self._core
        history = core.book[job.id].history

        def add(metric: str, value: float | None, *labels: str) -> None:
            if value is not None:
                samples.setdefault(metric, []).append(((job.id, *labels), value))

        add("fog_job_state", 1.0, job_status.shown_state(core, job))
        add("fog_job_view", float(job.view))
        add("fog_job_wall_seconds", job.wall_s(now) if job.started_at is not None else None)
        newest = history.rounds.get(history.newest)
        if job.serves:  # without rounds it cannot stall
            add_serving(samples, core.book[job.id], core.registry, fresh)
        else:
            add("fog_job_round", float(job_status.current_round(core, job)))
            add("fog_job_rounds", float(job.rounds))
            shown_at = max(job.since, newest.at if newest is not None else 0.0)
            unshown_s = job.spec.get("checkpoint", {}).get("every_s", 0.0)  # rounds that wait for their checkpoint are no stall
            add("fog_job_progress_timestamp_seconds", core.wall.at(max(shown_at, min(now, shown_at + unshown_s))))
        if newest is not None:
            before = history.rounds.get(history.newest - 1)
            add("fog_job_round_seconds", duration(newest.record, before.record if before is not None else None))
        if job.plan is not None:
            add("fog_job_predicted_step_seconds", job.plan.seconds)
            add("fog_job_step_seconds", measured.step_s if (measured := plans.measure(job, history)) is not None else None)
        for figure in headline(core.book[job.id]):
            value = last_number(history, figure.name)
            add("fog_job_headline", value, figure.name)
            if figure.metric and not (figure.metric == ACCURACY.metric and value is not None and value > 1):  # a Learner's may be in percent
                add(figure.metric, value)
        for each in sources(core.book[job.id]):
            add("fog_job_source_adds", each.adds, each.name)
            add("fog_job_source_share", each.share, each.name)
        kept = core.book[job.id].kept
        sums = kept.sums
        for plane in PLANES:
            for direction in DIRECTIONS:
                count = float(getattr(kept.sent, plane)) if direction == "sent" else sums.get(f"received_bytes/{plane}", 0.0)
                if count:
                    add("fog_job_bytes_total", count, plane, direction)
                add("fog_job_messages_total", sums.get(f"{direction}_messages_{plane}"), plane, direction)
        for direction, counter in (("sent", LINK_SENT), ("received", LINK_RECEIVED), ("downloaded", DOWNLOADED)):
            add("fog_job_link_bytes_total", sums.get(counter), direction)
        add("fog_job_ideal_bytes_total", float(kept.ideal_bytes))
        add("fog_job_repaired_chunks_total", _summed(sums, "repaired_"))
        add("fog_job_rejected_letters_total", _summed(sums, "rejected_"))
        add("fog_job_restored_tasks_total", sums.get("restored_total", 0.0))
        for reason in get_args(Reason):
            add("fog_job_refused_updates_total", _summed(sums, refused(reason)), reason)
        for family, seconds in op_seconds(sums, _rows(core.book[job.id])).items():
            add("fog_job_op_seconds_total", seconds, family)
        for key, joules in kept.energy_by.items():
            role, source, use = key.split("/")
            if source in SOURCES:
                add("fog_job_energy_joules_total", joules, role, source, use)
        if privacy := job_privacy(core.book[job.id]):
            add("fog_job_epsilon_spent", privacy.epsilon_spent)
            add("fog_job_epsilon_limit", privacy.epsilon)
        for budget in job_status.uses(core, job, now):
            add("fog_job_budget_used_ratio", budget.ratio if budget.used is not None else None, budget.budget)
        if job.state not in ENDED:
            self._workers(samples, job, fresh)

    def _workers(self, samples: Samples, job: Job, fresh: set[str]) -> None:
        root: TaskState | None = None
        home = ""
        rounds: dict[tuple[str, str], int] = {}
        workers = {name: worker for name, worker in workers_of(job, self._core.registry, job.participants() & fresh).items() if worker.phase == READY}
        for name, worker in workers.items():
            add_worker(samples, job.id, name, worker.gauges)
        if job.serves:
            return
        states = {(name, state.task): state for name, worker in workers.items() for state in worker.tasks if state.since}
        for seat in job.seats:
            state = states.get((seat.node, seat.task))
            if state is None:
                continue
            rounds[seat.node, seat.role] = max(state.round, rounds.get((seat.node, seat.role), 0))
            if seat.task == job.root:
                root, home = state, seat.node
        samples.setdefault("fog_task_round", []).extend(((job.id, node, role), float(number)) for (node, role), number in rounds.items())
        for metric in MEASURED:
            name = metric.name.removeprefix("fog_job_")
            among = workers.values() if metric.measured == "most" else [workers[home]] if home else []
            if values := [worker.gauges[name] for worker in among if name in worker.gauges]:
                samples.setdefault(metric.name, []).append(((job.id,), max(values)))
        if root is not None:
            for codec, reason in product(map(str, ROUNDS), get_args(CodecReason)):
                if nodes := workers[home].gauges.get(codec_gauge(codec, reason)):
                    samples.setdefault("fog_job_codec_nodes", []).append(((job.id, codec, reason), nodes))
            waits = root.waiting
            who = set(waits.who) if waits is not None and waits.have else set()
            samples.setdefault("fog_job_stragglers", []).append(((job.id,), float(len(who))))
            places = {seat.node for seat in job.seats if seat.task != job.root}
            late = {seat.node for seat in job.seats if seat.task in who}
            samples.setdefault("fog_worker_awaited", []).extend(((job.id, node), float(node in late)) for node in sorted(places & fresh))

    # -- the whole fleet -------------------------------------------------------------------

    def _histograms(self, samples: Samples) -> None:
        for entry in self._core.book:
            self._time(entry.job.order, entry.history)
        for order in sorted(self._acks.keys() - {job.order for job in self._core.book.jobs}):
            _add(self._acks_past, self._acks.pop(order))
            self._timed.pop(order, None)
        total = dict(self._acks_past)
        for entry in self._core.book:
            sums = entry.kept.sums
            self._acks[entry.job.order] = {counter: sums[counter] for counter in (*ACK_COUNTERS, ACK_SUM) if counter in sums}
            _add(total, self._acks[entry.job.order])
        counts = [total.get(counter, 0.0) for counter in ACK_COUNTERS]
        add_histogram(samples, "fog_ack_round_trip_seconds", ACK_LE, counts, total.get(ACK_SUM, 0.0))
        add_histogram(samples, "fog_round_duration_seconds", ROUND_LE, self._rounds, self._rounds_s)

    def _time(self, order: int, history: History) -> None:
        """Rounds that are new since the last look. One that is closed again after a fall-back counts once."""
        last = self._timed.get(order, 0)
        if history.newest <= last:
            return
        for number in sorted(number for number in history.rounds if number > last):
            before = history.rounds.get(number - 1)
            seconds = duration(history.rounds[number].record, before.record if before is not None else None)
            if seconds is not None:
                self._rounds[bucket(ROUND_LE, seconds)] += 1.0
                self._rounds_s += seconds
        self._timed[order] = history.newest


def duration(record: RoundRecord, before: RoundRecord | None) -> float | None:
    """Seconds of job time between the ends of two rounds, the first one's since the beginning; None if the one before is not known."""
    if before is None:
        return record.closed_at if record.round <= 1 else None
    return max(0.0, record.closed_at - before.closed_at)


def _rows(entry: Entry) -> tuple[Op, ...]:
    """Ops of the job's method; () for an ended job whose file this version cannot read."""
    try:
        return entry.method.ops
    except ConfigError:
        return ()


def op_seconds(sums: Mapping[str, float], rows: Iterable[Op]) -> dict[str, float]:
    """Seconds by family of ops, from counters `op_NAME_seconds`. rows: of the job's method; ops without a row are `other`."""
    families = {row.name: row.family for row in rows}
    found: dict[str, float] = {}
    for name, seconds in sums.items():
        if name.startswith("op_") and name.endswith("_seconds") and name != "op_seconds":
            family = families.get(name[len("op_") : -len("_seconds")], "other")
            found[family] = found.get(family, 0.0) + seconds
    return found


def _summed(sums: Mapping[str, float], prefix: str) -> float:
    return sum(value for name, value in sums.items() if name.startswith(prefix))


def _add(total: dict[str, float], counts: Mapping[str, float]) -> None:
    for name, value in counts.items():
        total[name] = total.get(name, 0.0) + value
