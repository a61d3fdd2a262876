"""Builds the summary and the full status of a job, which the coordinator shows to operators. It changes nothing.

A task without data has a negative slot. A task's `incarnation` is 0 if no worker runs it.

Some fields of the replies keep older names: `why` is the reason for the state, `headline` the primary metrics,
`numbers` a round's metrics, `buddies` the holders of checkpoint replicas, `own_models` the personalised models, and
`watching` the standby nodes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, islice
from typing import TypeVar

import msgspec
from msgspec import UNSET, UnsetType

from fog_common.errors import ConfigError
from fog_common.grouping import grouped
from fog_common.runtime.machine import RoundRecord
from fog_common.transfer.number_sets import set_bits
from fog_common.wire.api.contributions import ContributionReport, NodeContribution
from fog_common.wire.api.jobs import (
    BytesByUse,
    JobStatus,
    JobSummary,
    MetricInfo,
    RoundInfo,
    SentBytes,
    TaskInfo,
    WaitInfo,
)
from fog_common.wire.api.states import (
    ENDED_STATES,
    FAILED,
    FINISHED,
    OFFLINE,
    PAUSED,
    PLACED_STATES,
    QUEUED,
    RUNNING,
    WAITING,
)
from fog_common.wire.byte_counters import CHECKPOINT_BYTES_COUNTER, SENT_COUNTER_BY_USE
from fog_common.wire.text import format_list
from fog_coordinator.alarms.consent import consent_warnings
from fog_coordinator.api import plans
from fog_coordinator.api.chains import chain_of
from fog_coordinator.api.link_traffic import link_bytes, transfers
from fog_coordinator.api.nodes import format_elapsed
from fog_coordinator.api.primary_metrics import missing_metric_problems, primary_metric_infos
from fog_coordinator.api.result_warnings import result_warnings
from fog_coordinator.api.round_limit import job_limit
from fog_coordinator.api.row_movement import row_movement_report
from fog_coordinator.api.secure_aggregation import secure_aggregation_problems
from fog_coordinator.api.serving_status import abridge_serving_info, serving_info, serving_line
from fog_coordinator.api.slots import (
    data_slots,
    evaluated_peer,
    node_evaluations,
    peer_models,
    personalised_models,
    slot_pairs,
)
from fog_coordinator.api.source_values import source_infos
from fog_coordinator.api.usage import RoundSums, usage_by_node, usage_by_round
from fog_coordinator.api.waits import JobWait, job_waits, root_state
from fog_coordinator.core import Core
from fog_coordinator.jobs import budgets
from fog_coordinator.jobs.pacing import job_choices, stated_spec
from fog_coordinator.jobs.upgrade_pause import PAUSED_FOR_UPGRADE, outdated_nodes, uninformed_nodes
from fog_coordinator.placement.row_consent import row_move_refusals
from fog_coordinator.placement.tree import heads_with_data_warning
from fog_coordinator.registry.model_report import job_report
from fog_coordinator.registry.set_aside import set_aside_warnings
from fog_coordinator.registry.training_nodes import unseen_node_warnings
from fog_coordinator.serving.sources import unread_source_warnings
from fog_coordinator.state.api_views import view_of
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.baseline import baseline_of
from fog_coordinator.state.jobs.class_results import class_metrics, detection_metrics
from fog_coordinator.state.jobs.history import ClosedRound
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_notes import note_lines
from fog_coordinator.state.jobs.job_table import JobEntry
from fog_coordinator.state.jobs.job_warnings import warning_lines
from fog_coordinator.state.jobs.privacy_spent import job_privacy
from fog_coordinator.state.jobs.worker_reports import worker_of, workers_of
from fog_coordinator.state.problem_texts import merge_similar_problems, unknown_name_error
from fog_coordinator.state.retraining import is_cycle_job
from fog_coordinator.telemetry.missing_updates import missing_update_lines
from fog_learning.core.evaluation.source_contributions import GAIN_PREFIX, metrics_by_slot, without_breakdowns
from fog_learning.features.contributions import contribution_metric
from fog_learning.features.differential_privacy import few_nodes_warning
from fog_learning.job.sections import Budgets
from fog_learning.validation.job_warnings import flat_tree_warnings

_T = TypeVar("_T")
MAX_ROUNDS = 2000
"""The most rounds of the history in one reply. A client asks again with `after` for more."""
MAX_ARRIVALS = 50_000
"""The most per-update entries (arrivals in asynchronous rounds, and slots' gains in the metric) in one reply."""
MAX_ABSENT_SLOTS = 30
SHOW_ENDED_FOR_S = 300.0
"""How long an ended job is still shown beside the running ones."""


# -- jobs ----------------------------------------------------------------------------------


def require_job(core: Core, name: str) -> Job:
    """Return the job with this id, or raise ConfigError."""
    if name not in core.job_table:
        raise unknown_name_error("job", name, core.job_table.names, "there are no jobs yet")
    return core.job_table[name].job


def summary(core: Core, now: float, job: Job, with_all_nodes: bool = False) -> JobSummary:
    """Return the job's summary. A serving job's list of nodes is shortened unless `with_all_nodes` is set."""
    serving = serving_info(core, job)
    return view_of(
        job,
        JobSummary,
        job=job.id,
        state=displayed_state(core, job),
        line=status_line(core, now, job) if serving is None else serving_line(job, serving),
        serving=serving if with_all_nodes or serving is None else abridge_serving_info(serving),
        round=current_round(core, job),
        nodes=len(job.roster),
        paused_s=job.total_paused_s(job.ended_at if job.ended_at is not None else now),
        why=job.reason,
        headline=primary_metric_infos(core.job_table[job.id]),
    )


def displayed_state(core: Core, job: Job) -> str:
    """Return the state to show.

    A job whose result has arrived counts as running until its workers have ended, since its counters are incomplete.
    """
    return RUNNING if job.id in core.ending_jobs else job.state


def is_recent(job: Job, now: float) -> bool:
    """Whether the job has not ended, or has ended so recently that overviews and exported metrics still show it."""
    return job.state not in ENDED_STATES or job.ended_at is None or now - job.ended_at < SHOW_ENDED_FOR_S


def status(core: Core, now: float, job: Job, after_round: int = 0) -> JobStatus:
    """Return the job's full status, with one page of the rounds after `after_round`."""
    entry = core.job_table[job.id]
    sent = job.sent_bytes()
    records = entry.history.records
    job_summary = summary(core, now, job, with_all_nodes=True)
    nodes_by_slot = {slot: assignment.node for slot, assignment in job.by_slot.items()}
    last_rounds = _last_rounds(records, nodes_by_slot)
    averaged_peers = peer_models(job, nodes_by_slot)
    round_usage = usage_by_round(core, job)
    slot_infos = () if job.serves else data_slots(entry)
    registered_model = core.models.get(job.name, job.registered_as)
    has_model = job.state in ENDED_STATES and bool(job.digest or job.personalised_models)
    return JobStatus(
        **msgspec.structs.asdict(job_summary),
        now=now,
        view=job.view,
        user=job.user,
        sealed=job.sealed,
        privacy=job_privacy(entry),
        wall_s=job.wall_s(now),
        refused=job.refused,  # whether the nodes' checks before the start have failed
        problems=(
            *job.problems,
            *missing_update_lines(entry),
            *secure_aggregation_problems(entry),
            *missing_metric_problems(entry),
            *(_if_readable(lambda: _keys_without_effect(entry)) or ()),
            *_worker_problems(core, job),
        ),
        waits=tuple(_wait_info(wait, now) for wait in job_waits(core, now, job)),
        watching=_online_standby_nodes(core, job),
        tasks=tuple(
            task_info(
                core,
                job,
                assignment,
                last_rounds.get(assignment.slot, 0) if assignment.slot >= 0 else entry.history.newest_round,
            )
            for assignment in job.assignments
        ),
        history=tuple(
            _round_info(closed_round, round_usage[closed_round.record.round], job_summary.headline, nodes_by_slot)
            for closed_round in _first_page(entry.history.rounds_after(after_round))
        ),
        # If the result is the mean of the peers' models, one peer's metrics must not pass for those of the result.
        metrics=without_breakdowns(job.metrics) if averaged_peers else _latest_metrics(job, records),
        # By route: up and down the aggregation tree, device to device, broadcast, and control messages.
        # `ideal` counts the tensors alone.
        bytes=view_of(sent, SentBytes, total=sent.payload, ideal=job.ideal_bytes()),
        byte_parts=_bytes_by_use(entry, records),
        link_bytes=link_bytes(core, job),
        transfers=transfers(core, job),
        warnings=(
            *warning_lines(job),
            *_upgrade_warnings(core, job),
            *unread_source_warnings(job, core.node_table),
            *unseen_node_warnings(job, core.models),
            *consent_warnings(job, core.node_table),
            *result_warnings(entry),
            *set_aside_warnings(registered_model if job.state == FINISHED and not is_cycle_job(job.token) else None),
        ),
        notes=note_lines(job) or UNSET,
        energy_j=job.energy(),
        # A slot without data, as in reinforcement learning, can move to another node.
        slots_move=any(assignment.dataless_slot for assignment in job.assignments),
        step_bytes=_if_readable(lambda: plans.step_bytes(job, entry.file, records)),  # the traffic of one training step
        plan=plans.plan_report(job, entry.history, round_usage),  # the predicted and the measured costs
        chain=_if_readable(lambda: chain_of(core, job, entry.file, now) or UNSET) or UNSET,
        limit=_if_readable(lambda: job_limit(entry, core.node_table) or UNSET) or UNSET,
        sources=source_infos(entry),  # for a model with inputs from several sources
        contributions=contribution_report(core, entry),  # each node's contribution to the model, if the job asks
        slots=slot_infos,
        by_node=node_evaluations(entry, slot_infos),
        own_models=personalised_models(job),
        pairs=slot_pairs(entry),  # a value for each pair of slots, such as their similarity
        class_metrics=class_metrics(job),
        detection_metrics=detection_metrics(job),
        baseline=baseline_of(job.metrics, job.inputs),
        report=job_report(entry) if has_model else UNSET,
        peer_models=averaged_peers,
        spec=stated_spec(job),
        choices=_if_readable(lambda: job_choices(entry)) or {},
        budgets=tuple(usage.to_api() for usage in budget_usages(core, job, now)),
        buddies=dict(job.replica_holders),
        digest=job.digest,  # of the final weights
        version=registered_model.ref if registered_model else "",
        set_aside=(registered_model and registered_model.set_aside) or UNSET,
        module=job.module,  # the Python file of a custom model
        # A warning if cluster heads (intermediate aggregators) train as well.
        heads_with_data=heads_with_data_warning(job) or "",
        # Why rows of training data may not move between some nodes, and which rows have moved.
        rows_stay=row_move_refusals(job, core.node_table) if job.state in PLACED_STATES else (),
        rows_moved=row_movement_report(job, records),
    )


def _online_standby_nodes(core: Core, job: Job) -> tuple[str, ...]:
    """Return the online nodes that joined late and found no free slot."""
    if job.state not in PLACED_STATES:
        return ()
    return tuple(name for name in job.standby_nodes if (node := core.node_table.get(name)) and node.online)


def _upgrade_warnings(core: Core, job: Job) -> list[str]:
    nodes = uninformed_nodes(job, core.node_table) if job.serves else []
    return [f"{format_list(nodes)}: until its upgrade, it serves as before, whatever has changed"] if nodes else []


def _bytes_by_use(entry: JobEntry, records: Sequence[RoundRecord]) -> BytesByUse:
    """Break the job's traffic down by purpose.

    `saved` is the bytes of checkpoints written to disk, and `dense` what the job would have sent without compression.
    """
    job = entry.job
    parts: dict[str, int] = {
        use: int(entry.worker_counters.sums.get(name, 0.0)) for use, name in SENT_COUNTER_BY_USE.items()
    }
    return BytesByUse(
        **parts,
        unknown=max(0, job.sent_bytes().payload - sum(parts.values())),
        saved=int(entry.worker_counters.sums.get(CHECKPOINT_BYTES_COUNTER, 0.0)),
        dense=_if_readable(lambda: plans.dense_bytes(job, entry.file, records)),
    )


def _keys_without_effect(entry: JobEntry) -> list[str]:
    """Return warnings about keys of the job file that do not work as intended on the nodes that the job got."""
    job = entry.job
    if job.started_at is None:
        return []
    return [
        *flat_tree_warnings(entry.file, {assignment.role for assignment in job.assignments}),
        *map(": ".join, few_nodes_warning(entry.file, len(job.roster)).items()),
    ]


def _if_readable(describe: Callable[[], _T]) -> _T | None:
    """Return None in place of a part that needs the job's file, if an earlier release has written one that is invalid."""
    try:
        return describe()
    except ConfigError:
        return None


def current_round(core: Core, job: Job) -> int:
    """Return the round that the root task (such as the FedAvg server) has open, or else the last closed one."""
    newest_round = core.job_table[job.id].last_round
    root = root_state(core, job) if job.state == RUNNING else None
    return max(newest_round, root[0].round) if root else newest_round


def status_line(core: Core, now: float, job: Job) -> str:
    """Return one sentence that says where the job stands and what it waits for."""
    if job.id in core.ending_jobs:
        return job_waits(core, now, job)[0].text
    if job.state in ENDED_STATES:
        entry = core.job_table[job.id]
        is_round_known = entry.last_round or not job.adopted  # a job that was taken over has lost its history
        rounds = f" after {entry.last_round} of {job.rounds} rounds" if job.rounds and is_round_known else ""
        missing_lines = [] if job.state == FAILED else missing_update_lines(entry)
        reason = "; ".join(filter(None, (job.reason, *missing_lines)))
        reason_suffix = reason.removeprefix(f"{job.state} ")
        if reason_suffix != reason:
            return f"{job.state}{rounds}, {reason_suffix}"  # cancelled after 3 of 9 rounds, by its user
        return f"{job.state}{rounds}: {reason}" if reason else f"{job.state}{rounds}"
    if job.state == PAUSED:
        advice = f"`fogctl job resume {job.id}` resumes it"
        if job.reason == PAUSED_FOR_UPGRADE:
            nodes = format_list([node.node for node in outdated_nodes(job, core.node_table)])
            advice = f"it waits for {nodes}" + (
                "" if uninformed_nodes(job, core.node_table) else f", or until {advice}"
            )
        return f"{job.reason} after {current_round(core, job)} of {job.rounds} rounds; {advice}"
    current_waits = job_waits(core, now, job)
    if job.state in {WAITING, QUEUED}:
        return current_waits[0].text
    # A minor wait only follows from another one.
    texts = [_format_wait(wait, now) for wait in current_waits if not wait.minor]
    if job.state == RUNNING:
        prefix = f"round {current_round(core, job)}: " if job.rounds else ""
        return prefix + ("; ".join(texts) or "computing")
    return "; ".join(texts) or job.state


def _format_wait(wait: JobWait, now: float) -> str:
    if wait.until is None:
        return wait.text + format_elapsed(now, wait.since)
    return f"{wait.text} {max(0.0, wait.until - now):.0f} s at the latest"


def _wait_info(wait: JobWait, now: float) -> WaitInfo:
    return WaitInfo(
        what=wait.text,
        who=wait.nodes,
        since=wait.since,
        until=wait.until,
        since_s=max(0.0, now - wait.since),
        until_s=None if wait.until is None else max(0.0, wait.until - now),
        minor=wait.minor,
    )


def _worker_problems(core: Core, job: Job) -> list[str]:
    """Return the problems that running workers report, such as a full disk. Similar ones are merged."""
    if job.state in ENDED_STATES:
        return []
    problems: list[tuple[str, str]] = []
    for name, worker in workers_of(job, core.node_table).items():
        # `waited_s` is set if the problems block the worker.
        if worker.phase != "exited" and worker.waited_s is None:
            problems += [(name, text) for text in worker.problems if f"{name}: {text}" not in job.problems]
    return merge_similar_problems(problems)


def _last_rounds(records: Sequence[RoundRecord], slots: Iterable[int]) -> dict[int, int]:
    """Return the last closed round to which each slot contributed. A round that lists no slots counts for all."""
    last_rounds: dict[int, int] = {}
    # Bit i of each mask, and of `record.slots`, stands for slot i.
    remaining_mask = sum(1 << slot for slot in slots)
    for record in reversed(records):
        counted_mask = remaining_mask & int.from_bytes(record.slots, "little") if record.slots else remaining_mask
        remaining_mask ^= counted_mask
        last_rounds |= dict.fromkeys(set_bits(counted_mask), record.round)
        if not remaining_mask:
            break
    return last_rounds


def task_info(core: Core, job: Job, assignment: Assignment, last_round: int) -> TaskInfo:
    """Return the status of one task.

    `last_round` is shown if the task reports no round, because it has ended or is restarting, or its node is offline.
    """
    node = core.node_table.get(assignment.node)
    worker = None if job.state in ENDED_STATES else worker_of(job, node)
    state = next((state for state in worker.tasks if state.task == assignment.task), None) if worker else None
    phase = ""
    if node and worker:  # what a node has reported before it went offline is no longer true
        phase = OFFLINE if node.state == OFFLINE else worker.phase
    return view_of(
        assignment,
        TaskInfo,
        live=assignment.incarnation > 0 and job.state not in ENDED_STATES,
        since=assignment.live_since_view,
        round=state.round if state and state.round else last_round,
        labels=state.checkpoint_labels if state else (),
        note=state.status_note if state else "",
        phase=phase,
        rss_bytes=worker.gauges.get("rss_bytes") if worker else None,
    )


def _first_page(rounds: list[ClosedRound]) -> list[ClosedRound]:
    """Return as many of the first rounds as fit into one reply."""
    page = rounds[:MAX_ROUNDS]
    entry_counts = (
        len(closed_round.record.order) + len(metrics_by_slot(closed_round.record.numbers, GAIN_PREFIX))
        for closed_round in page
    )
    fitting_count = bisect_right(list(accumulate(entry_counts)), MAX_ARRIVALS)
    return page[:fitting_count]


def _round_info(
    closed_round: ClosedRound, sums: RoundSums, primary_metrics: tuple[MetricInfo, ...], nodes_by_slot: dict[int, str]
) -> RoundInfo:
    """Describe one closed round, whose bytes and energy are `sums`. `nodes_by_slot` has all slots, ascending."""
    record = closed_round.record
    absent_slots: tuple[int, ...] = ()
    if record.updates != len(nodes_by_slot):
        absent_slots = tuple(islice(_absent_slots(record, nodes_by_slot), MAX_ABSENT_SLOTS))
    return RoundInfo(
        round=record.round,
        wall_s=record.closed_at,
        updates=record.updates,
        examples=record.examples,
        **msgspec.structs.asdict(sums),
        absent=absent_slots,
        order=record.order,  # the order in which the updates of an asynchronous round arrived
        numbers={
            **dict.fromkeys((metric.name for metric in primary_metrics), None),
            **without_breakdowns(record.numbers),
        },
        evaluated_peer=evaluated_peer(record, nodes_by_slot),
        gains=tuple(sorted(metrics_by_slot(record.numbers, GAIN_PREFIX).items())) or UNSET,
    )


def _absent_slots(record: RoundRecord, nodes_by_slot: dict[int, str]) -> Iterator[int]:
    """Yield the slots that were sampled for the round but did not contribute. Bit masks avoid a loop over all slots.

    `record.slots` is a bitmap of the slots that contributed, and `record.unchosen` of those that were not sampled.
    """
    highest_slot = next(reversed(nodes_by_slot), 0)
    width_bytes = highest_slot // 8 + 1 if record.slots else 0
    full_mask = (1 << 8 * width_bytes) - 1
    contributed_mask = int.from_bytes(record.slots[:width_bytes], "little")
    unsampled_mask = int.from_bytes(record.unchosen[:width_bytes], "little")
    absent_mask = full_mask & ~contributed_mask & ~unsampled_mask
    return (slot for slot in set_bits(absent_mask) if slot in nodes_by_slot)


def _latest_metrics(job: Job, records: Sequence[RoundRecord]) -> dict[str, float]:
    """Return the newest value of each metric, without the breakdowns by slot or data source."""
    latest = {name: value for record in records for name, value in record.numbers.items()}
    return without_breakdowns(latest | job.metrics)


def budget_usages(core: Core, job: Job, now: float) -> list[budgets.BudgetUsage]:
    return budgets.budget_usages(
        job, msgspec.convert(job.spec.get("budgets", {}), Budgets), core.job_table[job.id].worker_counters, now
    )


def contribution_report(core: Core, entry: JobEntry) -> ContributionReport | UnsetType:
    """Return the report, or UNSET unless the job asks for one. A slot's gain goes to the node that holds it now.

    `entry` holds the job, its history and its job file, both as a dict (`job.spec`) and parsed (`entry.file`). There,
    `valuation` is the section `contributions`, and its `by` names the rule that divides a round's gain among the nodes.

    The round history credits a *gain*, an improvement of the job's metric, to each slot. In a *pooled* round only the
    gain of a whole cluster of nodes was measured, and its members share it.
    """
    job = entry.job
    if "contributions" not in job.spec or (section := entry.file.valuation) is None:
        return UNSET
    # For each of a node's slots: its total gain, its measured rounds, and how many of those were pooled.
    slots = enumerate(job.roster if entry.history.gains else ())
    gains_by_node = grouped((node, entry.history.gains.get(slot, (0.0, 0, 0))) for slot, node in slots)
    gains = {node: sum(gain for gain, _, _ in slot_gains) for node, slot_gains in gains_by_node.items()}
    usage = usage_by_node(core, job)
    total_gain = sum(max(0.0, gain) for gain in gains.values())
    nodes = tuple(
        NodeContribution(
            node=node,
            gain=gains[node],
            share=gains[node] / total_gain if total_gain > 1e-30 else None,  # a tinier total counts as zero
            rounds=max(rounds for _, rounds, _ in gains_by_node[node]),
            pooled_rounds=max(pooled for _, _, pooled in gains_by_node[node]),
            sent_bytes=usage[node].sent_bytes if node in usage else 0,
            received_bytes=usage[node].received_bytes if node in usage else 0,
            joules=job.node_joules.get(node),
        )
        for node in sorted(gains_by_node, key=lambda node: (-gains[node], node))
    )
    return ContributionReport(by=section.by, metric=contribution_metric(entry.file).title, nodes=nodes)
