"""Status of jobs for a person. Pure; changes nothing."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, islice

import msgspec
from msgspec import UNSET, UnsetType

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.runtime.machine import RoundRecord
from fog_common.transfer.number_sets import bits
from fog_common.wire.api.class_metrics import ClassMetrics, ClassShown
from fog_common.wire.api.jobs import ByteParts, Figure, JobStatus, JobSummary, RoundShown, SentBytes, TaskShown, WaitShown
from fog_common.wire.api.plans import StepBytes
from fog_common.wire.api.states import ENDED, FAILED, PAUSED, PLACED, QUEUED, RUNNING, WAITING
from fog_common.wire.byte_counters import SAVED, SENT_AS
from fog_common.wire.control.messages import WorkerState
from fog_coordinator.api import plans
from fog_coordinator.api.contributions import contributions
from fog_coordinator.api.link_traffic import link_bytes, transfers
from fog_coordinator.api.nodes import ago
from fog_coordinator.api.primary_metrics import absent_metrics, figures
from fog_coordinator.api.row_movement import rows_moved
from fog_coordinator.api.secure_aggregation import secure_aggregation_problems
from fog_coordinator.api.serving_status import abridged, serving_line, serving_shown
from fog_coordinator.api.slots import data_slots, evaluated_peer, node_ratings, own_models, peer_models, slot_pairs
from fog_coordinator.api.source_values import sources
from fog_coordinator.api.usage import RoundSums, by_round
from fog_coordinator.api.waits import Said, root_state, waits
from fog_coordinator.core import Core
from fog_coordinator.jobs import budgets
from fog_coordinator.placement.row_consent import rows_stay
from fog_coordinator.placement.tree import heads_with_data
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.history import ClosedRound
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry
from fog_coordinator.state.jobs.job_warnings import warning_lines
from fog_coordinator.state.jobs.privacy_spent import job_privacy
from fog_coordinator.state.jobs.worker_reports import worker_of, workers_of
from fog_coordinator.state.problem_texts import mistakes
from fog_coordinator.telemetry.missing_updates import idle_lines
from fog_learning.core.class_counts import class_totals, confusion, consistent, counts_of, in_one_form
from fog_learning.core.evaluation_sums import credible
from fog_learning.core.job_metrics import COUNTED_ROUND
from fog_learning.core.source_contributions import GAIN, by_slot, without_parts
from fog_learning.features.differential_privacy import few_nodes_warning
from fog_learning.job.sections import Budgets
from fog_learning.validation.job_warnings import warnings_of_tasks


def class_metrics(job: Job) -> ClassMetrics | UnsetType:
    """Return UNSET unless the job has ended with counts of classes that are credible."""
    counts, number = counts_of(job.numbers), job.numbers.get(COUNTED_ROUND, 0.0)
    if not credible(number, 1, job.rounds) or not consistent(counts) or not (totals := class_totals(counts)):
        return UNSET
    names = dict(enumerate(job.inputs.classes if job.inputs is not None else ()))
    classes = tuple(
        ClassShown(label=k, name=names.get(k, str(k))[:64], examples=int(each.labels), recall=each.recall, precision=each.precision, f1=each.f1)
        for k, each in totals.items()
    )
    cells = confusion(in_one_form(counts))
    matrix = tuple(tuple(int(cells.get((true, predicted), 0)) for predicted in totals) for true in totals) if cells else ()
    return ClassMetrics(round=int(number), classes=classes, confusion=matrix)


MAX_ROUNDS = 2000
"""Rounds of the history in one reply; ask again with `after` for more."""
MAX_ORDER = 50_000
"""Updates of asynchronous rounds in one reply."""
MAX_ABSENT = 30
"""Slots that a round names in a reply."""
LINGER_S = 300.0
"""Seconds for which an ended job is shown beside those that run."""


# -- jobs ----------------------------------------------------------------------------------


def named_job(core: Core, name: str) -> Job:
    if name not in core.book:
        raise ConfigError(f"job {name!r}: {config.suggest(name, sorted(core.book.names), 'job') if len(core.book) else 'there are no jobs yet'}")
    return core.book[name].job


def summary(core: Core, now: float, job: Job, whole: bool = False) -> JobSummary:
    """whole: with all nodes of a serving job."""
    serving = serving_shown(core, job)
    return JobSummary(
        job=job.id,
        name=job.name,
        method=job.method,
        state=shown_state(core, job),
        line=line(core, now, job) if serving is None else serving_line(job, serving),
        serving=serving if whole or serving is None else abridged(serving),
        round=current_round(core, job),
        rounds=job.rounds,
        nodes=len(job.roster),
        submitted_at=job.submitted_at,
        started_at=job.started_at,
        ended_at=job.ended_at,
        paused_s=job.stood_s(job.ended_at if job.ended_at is not None else now),
        why=job.why,
        headline=figures(core.book[job.id]),
    )


def shown_state(core: Core, job: Job) -> str:
    """A job whose workers are just ending is shown as running: its figures are not complete."""
    return RUNNING if job.id in core.ending else job.state


def is_recent(job: Job, now: float) -> bool:
    """Whether figures of the job are still shown beside those of the fleet."""
    return job.state not in ENDED or job.ended_at is None or now - job.ended_at < LINGER_S


def status(core: Core, now: float, job: Job, after: int = 0) -> JobStatus:
    entry, sent = core.book[job.id], job.sent()
    records = [item.record for item in entry.history.after(0)]
    short = summary(core, now, job, whole=True)
    slots = dict(sorted((seat.slot, seat.node) for seat in job.seats if seat.slot >= 0))
    averaged = peer_models(job, slots)
    sums, owners = by_round(core, job), () if job.serves else data_slots(entry)
    return JobStatus(
        **msgspec.structs.asdict(short),
        now=now,
        view=job.view,
        user=job.user,
        sealed=job.sealed,
        privacy=job_privacy(entry),
        wall_s=job.wall_s(now),
        refused=job.refused,
        problems=(
            *job.problems,
            *idle_lines(entry),
            *secure_aggregation_problems(entry),
            *absent_metrics(entry),
            *_keys_without_effect(core, job),
            *_troubles(core, job),
        ),
        waits=tuple(_wait(said, now) for said in waits(core, now, job)),
        watching=tuple(name for name in job.watching if (node := core.registry.get(name)) and node.online) if job.state in PLACED else (),
        tasks=_tasks(core, job),
        history=tuple(_round(item, sums[item.record.round], short.headline, slots) for item in _page(entry.history.after(after))),
        metrics=without_parts(job.numbers) if averaged else _metrics(job, records),  # no figure of one peer's model may pass for the result's
        bytes=SentBytes(up=sent.up, down=sent.down, d2d=sent.d2d, cast=sent.cast, ctl=sent.ctl, total=sent.payload, ideal=job.ideal_bytes()),
        byte_parts=_byte_parts(entry, records),
        link_bytes=link_bytes(core, job),
        transfers=transfers(core, job),
        warnings=warning_lines(job),
        energy_j=job.energy(),
        slots_move=any(seat.roams for seat in job.seats),
        step_bytes=_step_bytes(entry, records),
        plan=plans.report(job, entry.history, sums),
        sources=sources(entry),
        contributions=contributions(core, entry),
        slots=owners,
        by_node=node_ratings(entry, owners),
        own_models=own_models(job),
        pairs=slot_pairs(entry),
        class_metrics=class_metrics(job),
        peer_models=averaged,
        spec=job.spec,
        budgets=tuple(use.body() for use in uses(core, job, now)),
        buddies=dict(job.buddies),
        digest=job.digest,
        version=version.ref if (version := core.models.get(job.name, job.registered_as)) is not None else "",
        module=job.module,
        heads_with_data=heads_with_data(job) or "",
        rows_stay=rows_stay(job, core.registry) if job.state in PLACED else (),
        rows_moved=rows_moved(job, records),
    )


def _byte_parts(entry: Entry, records: Sequence[RoundRecord]) -> ByteParts:
    job = entry.job
    parts: dict[str, int] = {use: int(entry.tally.sums.get(name, 0.0)) for use, name in SENT_AS.items()}
    try:
        dense = plans.dense_bytes(job, entry.file, records)
    except ConfigError:
        dense = None
    return ByteParts(**parts, unknown=max(0, job.sent().payload - sum(parts.values())), saved=int(entry.tally.sums.get(SAVED, 0.0)), dense=dense)


def _keys_without_effect(core: Core, job: Job) -> list[str]:
    try:
        if job.started_at is None:
            return []
        file = core.book[job.id].file
        return [*warnings_of_tasks(file, {seat.role for seat in job.seats}), *map(": ".join, few_nodes_warning(file, len(job.roster)).items())]
    except ConfigError:
        return []


def _step_bytes(entry: Entry, records: Sequence[RoundRecord]) -> StepBytes | None:
    try:
        file = entry.file
    except ConfigError:
        return None
    return plans.step_bytes(entry.job, file, records)


def current_round(core: Core, job: Job) -> int:
    """The round that is open, or the last one that was closed."""
    newest = core.book[job.id].last_round
    state = root_state(core, job)
    return newest if state is None or job.state != RUNNING else max(newest, state[0].round)


def line(core: Core, now: float, job: Job) -> str:
    """One sentence: where the job is and what it waits for."""
    if job.id in core.ending:
        return waits(core, now, job)[0].what
    if job.state in ENDED:
        history = core.book[job.id].history
        rounds = f" after {history.newest} of {job.rounds} rounds" if job.rounds else ""
        idle = [] if job.state == FAILED else idle_lines(core.book[job.id])
        why = "; ".join(text for text in (job.why, *idle) if text)
        if (rest := why.removeprefix(f"{job.state} ")) != why:
            return f"{job.state}{rounds}, {rest}"  # cancelled after 3 of 9 rounds, by its user
        return f"{job.state}{rounds}{f': {why}' if why else ''}"
    if job.state == PAUSED:
        return f"{job.why} after {current_round(core, job)} of {job.rounds} rounds; `fogctl job resume {job.id}` resumes it"
    found = waits(core, now, job)
    if job.state in {WAITING, QUEUED}:
        return found[0].what
    texts = [_sentence(wait, now) for wait in found if not wait.minor]
    if job.state == RUNNING:
        head = f"round {current_round(core, job)}: " if job.rounds else ""
        return head + ("; ".join(texts) if texts else "computing")
    return "; ".join(texts) or job.state


def _sentence(wait: Said, now: float) -> str:
    if wait.until is None:
        return wait.what + ago(now, wait.since)
    return f"{wait.what} {max(0.0, wait.until - now):.0f} s at the latest"


def _wait(said: Said, now: float) -> WaitShown:
    return WaitShown(
        what=said.what,
        who=said.who,
        since=said.since,
        until=said.until,
        since_s=max(0.0, now - said.since),
        until_s=None if said.until is None else max(0.0, said.until - now),
        minor=said.minor,
    )


def _troubles(core: Core, job: Job) -> list[str]:
    """Problems that workers report while they run (a full disk), the same one of several nodes once."""
    if job.state in ENDED:
        return []
    found: list[tuple[str, str]] = []
    for name, worker in workers_of(job, core.registry).items():
        if worker.phase != "exited" and worker.waited_s is None:
            found += [(name, text) for text in worker.problems if f"{name}: {text}" not in job.problems]
    return mistakes(found)


def _tasks(core: Core, job: Job) -> tuple[TaskShown, ...]:
    history = core.book[job.id].history
    last = _last_rounds(history.after(0), [seat.slot for seat in job.seats if seat.slot >= 0])
    return tuple(task_shown(core, job, seat, last.get(seat.slot, 0) if seat.slot >= 0 else history.newest) for seat in job.seats)


def _last_rounds(rounds: Sequence[ClosedRound], slots: Sequence[int]) -> dict[int, int]:
    """Slot -> the last closed round in which it counted; a round that names no slots counts for all."""
    last: dict[int, int] = {}
    left = sum(1 << slot for slot in set(slots))
    for item in reversed(rounds):
        counted = left & int.from_bytes(item.record.slots, "little") if item.record.slots else left
        left ^= counted
        while counted:
            slot = counted.bit_length() - 1
            last[slot], counted = item.record.round, counted ^ (1 << slot)
        if not left:
            break
    return last


def task_shown(core: Core, job: Job, seat: Seat, last_round: int) -> TaskShown:
    """last_round: shown for a task that reports none, because it has ended, starts again, or its node is away."""
    worker: WorkerState | None = None if job.state in ENDED else worker_of(job, core.registry.get(seat.node))
    state = next((state for state in worker.tasks if state.task == seat.task), None) if worker is not None else None
    return TaskShown(
        task=seat.task,
        role=seat.role,
        slot=seat.slot,
        parent=seat.parent,
        node=seat.node,
        site=seat.site,
        tier=seat.tier,
        live=seat.incarnation > 0 and job.state not in ENDED,
        incarnation=seat.incarnation,
        since=seat.since,
        round=state.round if state is not None and state.round else last_round,
        labels=state.labels if state is not None else (),
        note=state.note if state is not None else "",
        phase=worker.phase if worker is not None else "",
        rss_bytes=worker.gauges.get("rss_bytes") if worker is not None else None,
    )


def _page(rounds: list[ClosedRound]) -> list[ClosedRound]:
    """The first of these rounds that fit into one reply."""
    first = rounds[:MAX_ROUNDS]
    return first[: bisect_right(list(accumulate(len(item.record.order) + len(by_slot(item.record.numbers, GAIN)) for item in first)), MAX_ORDER)]


def _round(item: ClosedRound, sums: RoundSums, figures: tuple[Figure, ...], slots: dict[int, str]) -> RoundShown:
    """slots: of the whole job, in order, with their nodes."""
    record = item.record
    return RoundShown(
        round=record.round,
        wall_s=record.closed_at,
        updates=record.updates,
        examples=record.examples,
        **msgspec.structs.asdict(sums),
        absent=() if record.updates == len(slots) else tuple(islice(_absent(record, slots), MAX_ABSENT)),
        order=record.order,
        numbers={**dict.fromkeys((figure.name for figure in figures), None), **without_parts(record.numbers)},
        evaluated_peer=evaluated_peer(record, slots),
        gains=tuple(sorted(by_slot(record.numbers, GAIN).items())) or UNSET,
    )


def _absent(record: RoundRecord, slots: dict[int, str]) -> Iterator[int]:
    """The slots that a round neither counted nor left out, without a step for each of the others."""
    width = next(reversed(slots), 0) // 8 + 1 if record.slots else 0
    rest = (1 << 8 * width) - 1 & ~int.from_bytes(record.slots[:width], "little") & ~int.from_bytes(record.unchosen[:width], "little")
    return (slot for slot in bits(rest) if slot in slots)


def _metrics(job: Job, records: Sequence[RoundRecord]) -> dict[str, float]:
    last: dict[str, float] = {}
    for record in records:
        last.update(record.numbers)
    return without_parts({**last, **job.numbers})


def uses(core: Core, job: Job, now: float) -> list[budgets.Use]:
    return budgets.uses(job, msgspec.convert(job.spec.get("budgets", {}), Budgets), core.book[job.id].tally, now)
