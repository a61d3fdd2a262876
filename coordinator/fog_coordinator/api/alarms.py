"""Answers the requests about alarms and machines."""

from __future__ import annotations

import difflib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any, get_args

from msgspec.structs import asdict, replace

from fog_common.errors import ConfigError, Refused
from fog_common.wire.api.alarms import (
    Alarm,
    AlarmList,
    ForgottenMachines,
    Machine,
    MachineList,
    MachineState,
    Silence,
    Verdict,
)
from fog_common.wire.api.requests import (
    ApiRequest,
    CloseAlarms,
    ForgetMachine,
    ListAlarms,
    RelearnMachine,
    ReleaseAlarms,
    ReopenAlarms,
    SilenceAlarms,
    TuneMachine,
)
from fog_common.wire.serving.sources import SOURCE_KINDS
from fog_common.wire.text import format_list, printable
from fog_coordinator.alarms.consent import missing_consent, raises_alarms
from fog_coordinator.alarms.machine_states import WATCHED_STATES, Condition
from fog_coordinator.alarms.machine_table import Sensitivity, Watch
from fog_coordinator.alarms.records import AlarmRecord
from fog_coordinator.alarms.verdicts import verdict_for
from fog_coordinator.core import Core
from fog_coordinator.state.jobs.job import Job


def list_alarms(core: Core, now: float, request: ListAlarms) -> AlarmList:
    conditions = current_conditions(core, now)
    stored = core.alarms.records
    records: Iterable[AlarmRecord] = stored.by_number.values()
    if request.machine:
        known = {*stored.by_machine, *(watch.machine for watch in conditions)}
        records = stored.by_machine.get(_full_name(request.machine, known), ())
    if request.state != "all":
        records = [record for record in records if record.needs_person == (request.state == "open")]
    newest = sorted(records, key=lambda record: record.started_at)[::-1]
    if request.state == "open":  # provisional alarms must not push others out of sight
        newest.sort(key=lambda record: record.provisional)
    return replace(_listed(core, now, newest[request.offset : request.offset + request.limit]), total=len(newest))


def require_alarm(core: Core, number: int) -> AlarmRecord:
    if (record := core.alarms.records.by_number.get(number)) is None:
        raise ConfigError(f"there is no alarm {number}; `fogctl alarms list --all` lists them")
    return record


def _require_alarms(core: Core, numbers: Sequence[int]) -> list[AlarmRecord]:
    return [require_alarm(core, number) for number in dict.fromkeys(numbers)]


def described(core: Core, record: AlarmRecord) -> Alarm:
    """Say what a pending verdict waits for."""
    alarm, state = core.lost_disks.with_loss(record, record.to_api()), record.verdict_state
    if state is None or state.effect != "pending":
        return alarm
    node, progress = core.node_table.get(record.node), core.alarms.watches.progress(record.model)
    if core.job_table.serving_entry(record.model) is None:
        text = f"it takes effect when {record.model} is served again"
    elif node is not None and node.needs_upgrade:
        text = f"it takes effect when {record.node} is upgraded"
    elif node is None or not node.online:
        text = f"it takes effect when {record.node} is back"
    elif state.stage == "stored" and (failure := progress.failures.get(record.node)):
        text = f"the refit has failed, and will be tried again: {failure.text}"
    else:
        text = progress.line if state.stage == "stored" else ""
    return replace(alarm, effect_text=text or alarm.effect_text)


def acknowledge(core: Core, now: float, user: str, numbers: Sequence[int], note: str | None = None) -> AlarmList:
    records = _require_alarms(core, numbers)
    for record in records:
        record.acknowledged_by = record.acknowledged_by or user
        record.note = record.note if note is None else printable(note).strip()
        core.alarms.records.save(record)
    return _listed(core, now, records)


def close(core: Core, now: float, user: str, request_id: str, request: CloseAlarms) -> AlarmList:
    if request.fault and request.verdict != "fault":
        raise ConfigError(f"fault: the verdict {request.verdict} names no fault; write it in the note")
    for record in _give_verdicts(core, now, user, request_id, request, request.verdict, request.force):
        record.verdict, record.fault = request.verdict, printable(request.fault).strip()
        record.note = printable(request.note).strip() or record.note
        record.closed_by, record.closed_at = user, record.closed_at or core.alarms.unix_time(now)
    core.alarms.ask_nodes(now)
    return acknowledge(core, now, user, request.alarms)


def reopen(core: Core, now: float, user: str, request_id: str, request: ReopenAlarms) -> AlarmList:
    for record in _give_verdicts(core, now, user, request_id, request, None, False):
        record.verdict, record.fault, record.closed_by, record.closed_at = None, "", "", None
        core.alarms.records.save(record)
    core.alarms.ask_nodes(now)
    return _listed(core, now, _require_alarms(core, request.alarms))


def release(core: Core, now: float, user: str, request: ReleaseAlarms) -> AlarmList:
    records = [record for record in _require_alarms(core, request.alarms) if not record.released_by]
    for record in records:
        if record.ended_at is not None:
            raise Refused(f"alarm {record.number} has ended, so there is nothing to release")
        if record.drift:
            raise Refused(
                f"alarm {record.number} cannot be released; it ends when the inputs are back. If all is well, close it "
                f"with --normal, or let the node learn anew: `fogctl drift {record.model} --forget --node {record.node}`"
            )
        if record.kind == "anomaly" and not record.stands:
            raise Refused(
                f"alarm {record.number} would come back at once, because {record.machine} is still unlike its recent "
                "days; mend the machine, close the alarm with --normal if all is well, or release it in a day or so"
            )
        if not record.stands:
            raise Refused(f"alarm {record.number} cannot be released; it ends when its cause is gone")
        entry = core.job_table.serving_entry(record.model)
        if reason := core.operators.refusal(
            user, request.command, request.required_role, entry.job.user if entry else user
        ):
            raise Refused(reason)
    for record in records:
        record.released_by = user
    core.alarms.ask_nodes(now)
    return acknowledge(core, now, user, request.alarms, request.note or None)


def _give_verdicts(
    core: Core,
    now: float,
    user: str,
    request_id: str,
    request: CloseAlarms | ReopenAlarms,
    verdict: Verdict | None,
    force: bool,
) -> list[AlarmRecord]:
    """Return the records that are to change, which a repeated request has none of."""
    records = _require_alarms(core, request.alarms)
    if core.audit.is_repeat(user, request_id, request.command):
        return []
    if verdict != "normal" and (taught := next((each for each in records if each.drift and each.is_learned), None)):
        raise Refused(
            f"{taught.node} has learned alarm {taught.number}, and can only learn anew: "
            f"`fogctl drift {taught.model} --forget --node {taught.node}`"
        )
    if verdict == "normal":
        _check_owner(core, user, request, [each for each in records if each.drift and each.job in core.job_table])
    time = core.alarms.unix_time(now)
    verdicts = [verdict_for(each, user, verdict, force, request.signed, time) for each in records]
    for record, given in zip(records, verdicts, strict=True):
        if given:
            core.alarms.verdicts.give(record, given)
    return records


def relearn(core: Core, now: float, user: str, request_id: str, request: RelearnMachine) -> MachineList:
    owned = _owned_watches(core, now, user, request)
    name, table = owned[0][0].machine, core.alarms.watches
    watches = {watch.model: watch for each, _ in owned if (watch := table.running(each.model))}
    if not watches:
        raise Refused(f"no watch has {name}; record and train it again, or see `fogctl docs watch`")
    for watch in () if core.audit.is_repeat(user, request_id, request.command) else watches.values():
        table.begin_period(watch.model, name, core.alarms.unix_time(now), request.learning_s or watch.learning_s)
    core.alarms.ask_nodes(now)
    return list_machines(core, now, name)


def silence(core: Core, now: float, user: str, request: SilenceAlarms) -> MachineList:
    if bool(request.machine) == bool(request.site):
        raise ConfigError("name either a machine or a site")
    table, time = core.alarms.table, core.alarms.unix_time(now)
    known: list[Watch | Silence | AlarmRecord] = [*current_conditions(core, now), *table.silences(time)]
    known += (record for record in core.alarms.records.recent.values() if record.drift)
    sites = {*(node.profile.site for node in core.node_table), *(each.site for each in known)} - {""}
    if request.site and request.site not in sites:
        raise ConfigError(f"there is no site {request.site}; the fleet has {format_list(sorted(sites)) or 'none'}")
    machine = request.machine and _full_name(request.machine, {each.machine for each in known} - {""})
    until, note = time + request.duration_s, printable(request.note)
    table.put_silence(Silence(machine=machine, site=request.site, since=time, until=until, user=user, note=note))
    core.alarms.ask_nodes(now)
    listed = list_machines(core, now)
    return replace(listed, machines=tuple(m for m in listed.machines if m.machine == machine or m.site == request.site))


def tune(core: Core, now: float, user: str, request: TuneMachine) -> MachineList:
    if request.threshold is None and request.hold_s is None and not request.reset:
        raise ConfigError("give a threshold or a hold time, or reset both")
    owned = _owned_watches(core, now, user, request)
    name = owned[0][0].machine
    problems = [_tuning_problem(core, watch, job, request) for watch, job in owned]
    if all(problems) and (request.threshold is not None or request.hold_s is not None):
        raise Refused(f"{name} cannot be set: {problems[0]}")
    old = Sensitivity(name) if request.reset else core.alarms.table.sensitivity(name)
    hold_s = old.hold_s if request.hold_s is None else request.hold_s
    core.alarms.table.put_sensitivity(
        Sensitivity(
            name, request.threshold or old.threshold, hold_s, tuple((watch.node, watch.id) for watch, _ in owned)
        )
    )
    core.alarms.ask_nodes(now)
    return list_machines(core, now, name)


def forget(core: Core, now: float, user: str, request: ForgetMachine) -> ForgottenMachines:
    table, conditions = core.alarms.table, core.alarms.sweep(now)
    watched = {(each.model, each.machine, each.id) for each in conditions if conditions[each].state in WATCHED_STATES}
    watches = table.all_watches()
    try:
        names = _names_for(request.machine, {watch.machine for watch in watches})
    except ConfigError as error:
        nodes = core.node_table.known(sorted({watch.node for watch in watches}))
        if withholding := format_list([node.node for node in nodes if not node.profile.reports_alarms]):
            remedy = "stop its job and serve the model again, since its machines are unknown without `policy.alarms`"
            raise ConfigError(f"{error}. If it is on {withholding}, {remedy}") from None
        raise
    missed = [each for each in watches if each.machine in names and (each.model, each.machine, each.id) not in watched]
    if not missed:
        are, them, their = ("is", "it", "its") if len(names) == 1 else ("are", "them", "their")
        raise Refused(f"{format_list(names)} {are} still watched; silence {them}, or remove {their} source first")
    _check_owner(core, user, request, missed)
    time = core.alarms.unix_time(now)
    for watch in missed:
        table.forget(watch, time)
    remaining = {each.whole_source for each in watches if not table.is_forgotten(each)}
    for source in {watch.whole_source for watch in missed} - remaining:  # or it would be missed in their place
        table.forget(source, time)
    core.alarms.ask_nodes(now)
    forgotten = tuple(sorted({watch.machine for watch in missed}))
    return ForgottenMachines(**asdict(list_machines(core, now)), forgotten=forgotten)


def list_machines(core: Core, now: float, name: str = "") -> MachineList:
    conditions = current_conditions(core, now)
    if name:
        name = _full_name(name, {watch.machine for watch in conditions})
        conditions = {watch: condition for watch, condition in conditions.items() if watch.machine == name}
    return machine_list(core, now, conditions)


def machine_list(core: Core, now: float, conditions: Mapping[Watch, Condition]) -> MachineList:
    """Describe these machines. It changes nothing."""
    alarms, time = core.alarms, core.alarms.unix_time(now)
    open_counts = Counter((record.machine, record.model) for record in alarms.records.open_records())
    pending = {
        (job, node)
        for (job, node), report in alarms.states.reports.items()
        if not alarms.settings.are_applied(time, node, report.worker)
    }
    machines = []
    for watch, reported in conditions.items():
        machine = watch.machine
        if (job := alarms.states.job(watch.job)) is None:
            continue
        condition = _with_alarms(reported, [*alarms.records.latest(machine, watch.model)], time)
        period = alarms.watches.open_period(watch.model, machine)
        learning = period.text(time) if period else ""
        if learning and condition.state in ("normal", "unlearned", "watched"):
            condition = condition._replace(state="learning", reason=learning)
        sensitivity = alarms.table.sensitivity(machine)
        job_hold_s = job.spec["method"].get("hold_s")
        is_unconfirmed = (watch.job, watch.node) not in alarms.states.reports and not sensitivity.is_default
        machines.append(
            Machine(
                machine=machine,
                node=watch.node,
                site=watch.site,
                source=watch.id.source,
                model=watch.model,
                job=watch.job,
                camera=SOURCE_KINDS[watch.kind].gives == "photos",
                state=condition.state,
                reason=condition.reason,
                score=condition.score,
                open_alarms=open_counts[machine, watch.model],
                threshold=sensitivity.threshold,
                hold_s=job_hold_s if sensitivity.hold_s is None else sensitivity.hold_s,
                settings_pending=is_unconfirmed or (watch.job, watch.node) in pending,
                silenced_until=alarms.table.silenced_until(machine, watch.site, time),
                learning=learning,
                standby=alarms.states.standby_nodes(watch),
                answered_at=condition.answered_at and min(condition.answered_at, time),
                tuned=not sensitivity.is_default,
            )
        )
    machines.sort(key=lambda each: (get_args(MachineState).index(each.state), each.machine, each.model))
    return MachineList(now=time, machines=tuple(machines), silences=tuple(alarms.table.silences(time)))


def current_conditions(core: Core, now: float) -> dict[Watch, Condition]:
    """A coordinator that cannot write gives no alarm a number."""
    return core.alarms.sweep(now) if core.disk_status.writable else core.alarms.states.update_watches(now)


def _with_alarms(condition: Condition, records: Sequence[AlarmRecord], time: float) -> Condition:
    """A machine is not normal in a pause of its alarm, such as a clogged pump that rests."""
    if condition.state in WATCHED_STATES - {"withheld"} and any(record.stands for record in records):
        return condition._replace(state="alarm", reason="")
    for record in records:
        if record.is_from_model and record.is_open and record.may_recur(time):
            if condition.state == "partial" and record.ended_at is None:
                reason = f"it is partly watched, so alarm {record.number} goes on until its long window has filled"
                return condition._replace(reason=reason)
            if condition.state in ("normal", "unlearned", "partial", "watched"):
                return condition._replace(state="unsettled", reason=f"alarm {record.number} has paused, and may recur")
        elif record.kind == "unwatched" and record.ended_at is None and condition.state in ("unwatched", "starting"):
            return condition._replace(state="unwatched", reason=record.reason) if condition.grace_s else condition
    return condition


def _tuning_problem(core: Core, watch: Watch, job: Job, request: TuneMachine) -> str | None:
    if not raises_alarms(job):
        return f"{watch.model} raises no alarms; serve it with `--alarm CLASS`"
    if (node := core.node_table.get(watch.node)) is not None and (reason := missing_consent(job, node)):
        return f"{watch.node} {reason}"
    if request.threshold is not None and not core.alarms.settings.learned_thresholds(job):
        return f"{watch.model} has no threshold that was learned here; change its hold time instead"
    if request.hold_s is not None and watch.kind == "folder" and job.spec["method"].get("hold_s") is None:
        return "each photo of its folder is judged by itself, so a hold time would hide defects"
    return None


def _owned_watches(core: Core, now: float, user: str, request: TuneMachine | RelearnMachine) -> list[tuple[Watch, Job]]:
    core.alarms.sweep(now)
    watches = core.alarms.table.all_watches()
    name = _full_name(request.machine, {watch.machine for watch in watches})
    owned = [watch for watch in watches if watch.machine == name]
    _check_owner(core, user, request, owned)
    return [(watch, core.job_table[watch.job].job) for watch in owned]


def _check_owner(core: Core, user: str, request: ApiRequest[Any], watches: Iterable[Watch | AlarmRecord]) -> None:
    for watch in watches:
        owner = core.job_table[watch.job].job.user
        if reason := core.operators.refusal(user, request.command, request.required_role, owner):
            raise Refused(reason)


def _listed(core: Core, now: float, records: Sequence[AlarmRecord]) -> AlarmList:
    alarms = tuple(described(core, record) for record in records)
    return AlarmList(now=core.alarms.unix_time(now), alarms=alarms, total=len(alarms))


def _names_for(text: str, known: Collection[str]) -> list[str]:
    """Return the machines whose names end as a pattern says, or else the one that is meant. Raises ConfigError."""
    if {*"*?["}.isdisjoint(text) or any(f"/{text}/" in f"/{name}/" for name in known):
        return [_full_name(text, known)]
    parts = text.split("/")
    ends = {name: name.split("/")[-len(parts) :] for name in sorted(known)}
    if names := [name for name, end in ends.items() if len(end) == len(parts) and all(map(fnmatchcase, end, parts))]:
        return names
    raise ConfigError(f"no machine fits {printable(text)}; `fogctl alarms machines` lists them")


def _full_name(name: str, known: Collection[str]) -> str:
    """Return the one machine that a person may mean, or raise ConfigError."""
    fitting = [name] if name in known else sorted(each for each in known if f"/{name}/" in f"/{each}/")
    if len(fitting) == 1:
        return fitting[0]
    if fitting:
        raise ConfigError(f"{printable(name)} fits {format_list(fitting)}; give the whole name")
    similar = "".join(f", did you mean {each}?" for each in difflib.get_close_matches(name, known, n=1))
    raise ConfigError(f"there is no machine {printable(name)}{similar or ';'} `fogctl alarms machines` lists them")
