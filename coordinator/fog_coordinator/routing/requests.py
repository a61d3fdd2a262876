"""The verbs of fog_common.wire.api.requests, answered from the core. Pure. Every wrong argument is one line, exit code 2."""

from __future__ import annotations

from typing import Any, Final

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, FogError, Refused
from fog_common.ids import checked_id
from fog_common.wire.api.access_control import MOST_LABELS, RIGHTS, AuditLog, NodeRecord, NodeRevoked, NodeSet
from fog_common.wire.api.fleet import Drained, NodeList, NodeRemoved, Pong, TreeEntry, TreeReply
from fog_common.wire.api.jobs import JobList, JobNow, JobRemoved, JobResult, Submitted
from fog_common.wire.api.requests import (
    QUESTIONS,
    AddDevices,
    CancelJob,
    DrainNode,
    EnrolNodes,
    FetchResult,
    ListDevices,
    ListJobs,
    ListModels,
    ListNodes,
    OpenFile,
    OpenInference,
    PauseJob,
    Ping,
    PlanJob,
    PushModel,
    PushModule,
    PushWeights,
    PutFile,
    Question,
    ReadAudit,
    ReadDataStats,
    ReadJob,
    ReadLog,
    ReadLoops,
    ReadModel,
    ReadNode,
    ReadPush,
    ReadRevoked,
    ReadRollout,
    ReadTop,
    ReadTree,
    ReadUpload,
    ReadWorkerLog,
    RemoveJob,
    RemoveModel,
    RemoveNode,
    ResumeJob,
    RevokeDevices,
    RevokeNode,
    SetNode,
    StartLoop,
    StartRollout,
    SteerRollout,
    StopJob,
    StopLoop,
    SubmitJob,
    TagModel,
)
from fog_common.wire.api.states import CANCELLED, ENDED, FINISHED, OFFLINE
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.api import devices, job_commands, job_status, models, plans, revocations, topology
from fog_coordinator.api.logs import job_log, worker_log
from fog_coordinator.api.nodes import clock_lead_s, node_details, node_summary, node_troubles, tasks_on
from fog_coordinator.api.overview import overview
from fog_coordinator.api.primary_metrics import best_round
from fog_coordinator.api.rollouts import read_rollout, start_rollout, steer_rollout
from fog_coordinator.api.serving_status import serving_shown
from fog_coordinator.api.usage import by_node
from fog_coordinator.core import Core
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.placement.auto_tree import explain_tree
from fog_coordinator.registry.model_card import card
from fog_coordinator.retraining.commands import read_loops, start_loop, stop_loop
from fog_coordinator.security import audit
from fog_coordinator.state.effects import ShareResult
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.node_lists import merged
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.wall_clock import WallClock
from fog_learning.core.source_contributions import without_parts

PRESENT: Final = frozenset({"now", "since", "until", "made_at", "expires_at"})
"""Fields that are read as a distance from the reply's `now`."""
PAST: Final = frozenset({"at", "submitted_at", "started_at", "ended_at", "created_at"})
"""Fields that date an event."""
_REPLIES: Final = "fog_common.wire.api."
"""Structs of other modules come from nodes, and have their times."""


def dated(body: Struct, wall: WallClock, now: float) -> Struct:
    def turned(name: str, value: Any) -> Any:
        if isinstance(value, float) and value:  # 0 stands for unknown
            return wall.at(value) if name in PRESENT else wall.date(now, value) if name in PAST else value
        if isinstance(value, tuple) and value and isinstance(value[0], Struct) and name != "history":  # rounds are many, and in job time
            return tuple(turned(name, each) for each in value)
        if isinstance(value, Struct) and type(value).__module__.startswith(_REPLIES):
            return replace(value, **{field: turned(field, getattr(value, field)) for field in value.__struct_fields__})
        return value

    shown: Struct = body if wall.is_plain else turned("", body)
    return shown


# -- verbs ---------------------------------------------------------------------------------


def answer(core: Core, now: float, user: str, session: str, request: Request) -> None:
    """Do what a session of a user asks for; the core's effects hold the reply. Raises nothing for what a user sent."""
    core.begin(now)
    reply, result = _answered(core, now, user, request)
    core.answer(now, user, session, reply, result)


def _answered(core: Core, now: float, user: str, request: Request) -> tuple[Reply, ShareResult | None]:
    """(the reply, the weights that it names)."""
    kind = QUESTIONS.get(request.verb)
    try:
        _admit(core, user, request)
        if kind is None:
            raise ConfigError(f"unknown request {request.verb!r}; this coordinator knows {', '.join(QUESTIONS)}")
        core.storage.check(kind)
        question = config.convert(request.arguments, kind)
        body = dated(_body(core, now, user, request.id, question), core.wall, now)
    except FogError as error:
        if core.storage.writable and (isinstance(error, Forbidden) or (kind is not None and kind.needs != "read")):
            verb = request.verb if kind is not None else "unknown"  # names that a user makes up would push out the other entries
            core.note(core.audit.refused(now, user, verb, _subject(request), str(error)))
        return Reply(request.id, exit_code=error.exit_code, error=str(error)), None
    if question.needs != "read" and not (isinstance(body, NodeRevoked) and body.repeated):
        subject = body.job if isinstance(body, Submitted) else _subject(request)  # a name that was used before gets a number
        id = question.token if isinstance(question, EnrolNodes) else request.id  # fogctl asks until the broker has the users
        core.note(core.audit.changed(now, user, id, request.verb, subject))
        core.files.sweep(now)
    return Reply(request.id, body), ShareResult(body.job, body.digest, body.round) if isinstance(body, JobResult) and body.digest else None


class Forbidden(Refused):
    """The user may not ask for that."""


def _admit(core: Core, user: str, request: Request) -> None:
    """Forbidden if this user may not ask for that. What the arguments are worth is asked later: a stranger learns nothing from it."""
    if core.registry.get(user) is not None or user in core.registry.records:
        raise Forbidden(
            f"{user!r} is a node, and nodes may not send requests to the coordinator: use an operator's user (`fogctl broker init --operator NAME`)"
        )
    kind, owner = QUESTIONS.get(request.verb), None
    owned = kind is not None and (kind.needs == "submit" or kind is ReadWorkerLog)
    if owned and (entry := core.book.get(str(request.arguments.get("job")))) is not None:
        owner = entry.job.user
    needs = "submit" if kind is ReadDataStats else kind.needs if kind is not None else "read"
    if kind is CancelJob and owner is None and core.adoption.holders(str(request.arguments.get("job"))):
        needs = "admin"  # it may be anybody's
    if why := core.operators.refusal(user, request.verb, needs, owner):
        raise Forbidden(why)


def _subject(request: Request) -> str:
    """What a request is about, for the audit log: 'digits', 'pi-1 tier=fog'."""
    said = {name: value for name, value in request.arguments.items() if value and name not in ("spec", "token", "session")}
    if isinstance(module := said.pop("module", None), dict):
        said |= {name: module.get(name) for name in ("file", "factory")}
    if isinstance(file := said.get("file"), dict):
        said["file"] = str(file.get("digest"))[:12]
    if isinstance(labels := said.get("labels"), dict):
        said["labels"] = [f"{key}={value}" for key, value in labels.items()]
    if "discard" in said:
        said["discard"] = "model"  # its digest would fill the line
    subject = said.pop("job", "") or said.pop("node", "") or said.pop("model", "") or str(said.pop("digest", ""))[:12]
    if isinstance(said.get("nodes"), list | tuple) and not subject:
        subject = ",".join(map(str, said.pop("nodes")))
    if isinstance(spec := request.arguments.get("spec"), dict):
        subject = spec.get("name", subject)
    return " ".join(
        [str(subject), *(f"{name}={','.join(map(str, value)) if isinstance(value, list | tuple) else value}" for name, value in said.items())]
    )


def _body(core: Core, now: float, user: str, id: str, question: Question[Any]) -> Struct:
    """The reply's body. id: of the request."""
    body: Struct
    match question:
        case Ping():
            body = _ping(core, now, user)
        case SubmitJob():
            body = job_commands.submit(core, now, user, id, question)
        case PlanJob():
            body = plans.dry_run(core, now, question.spec)
        case ListJobs():
            jobs = sorted(core.book.jobs, key=lambda job: -job.order)
            listed = tuple(job_status.summary(core, now, job) for job in jobs if not (question.active and job.state in ENDED))
            body = JobList(now=now, jobs=listed)
        case ReadJob():
            body = job_status.status(core, now, _job(core, question.job), question.after)
            if core.storage_problems and body.state not in ENDED:
                body = replace(body, problems=(*core.storage_problems, *body.problems))
        case CancelJob(keep=False) if core.adoption.dismiss(question.job):
            body = JobNow(job=question.job, state=CANCELLED)
        case CancelJob():
            body = job_commands.cancel(core, now, _job(core, question.job), question.keep)
        case StopJob():
            body = job_commands.stop(core, now, _job(core, question.job))
        case PauseJob():
            body = job_commands.pause(core, now, user, _job(core, question.job))
        case ResumeJob():
            body = job_commands.resume(core, now, user, _job(core, question.job))
        case RemoveJob():
            if not core.audit.is_done(user, id, question.verb):
                job_commands.remove(core, now, _job(core, question.job), question.discard)
            body = JobRemoved(job=question.job)
        case ReadLog():
            body = job_log(core, now, _job(core, question.job), question)
        case ReadWorkerLog():
            body = worker_log(core, now, user, _job(core, question.job), _known(core, question.node), question)
        case ReadDataStats():
            body = core.stats_relay.fetch(now, user, _known(core, question.node), question.ask)
        case FetchResult():
            body = _result(core, now, _job(core, question.job), question.round)
        case OpenFile():
            body = core.files.open(FilePeer(user, question.session), question.digest, core.callers.holder(user, id))
        case PutFile():
            file = StoredFile(question.digest, question.size_bytes)
            body = core.files.receive(now, FilePeer(user, question.session), file, core.callers.holder(user, id))
        case ReadUpload():
            body = core.files.upload_state(now, FilePeer(user, question.session), question.digest)
        case ListModels():
            body = models.listed(core, now, question.model)
        case ReadModel():
            body = models.details(core, now, question)
        case PushModel():
            body = models.push(core, user, question)
        case PushModule():
            body = models.push_module(core, now, user, question)
        case PushWeights():
            body = models.push_weights(core, now, user, question)
        case ReadPush():
            body = models.push_state(core, question)
        case TagModel():
            body = models.set_tag(core, user, question)
        case RemoveModel():
            body = models.remove(core, user, question.model)
        case OpenInference():
            body = core.ingress.open(now, user, question, core.callers.holder(user, id))
        case ListNodes():
            body = NodeList(now=now, nodes=tuple(node_summary(core, now, node) for node in core.registry))
        case ReadTop():
            body = overview(core, now)
        case ReadNode():
            body = node_details(core, now, _known(core, question.node))
        case DrainNode():
            body = _drain(core, now, question)
        case SetNode():
            body = _set(core, now, user, question)
        case RemoveNode():
            if not core.audit.is_done(user, id, question.verb):
                _remove_node(core, now, question.node)
            body = NodeRemoved(node=question.node, admitted=not core.registry.records.lack(question.node))
        case EnrolNodes():
            body = core.enrolments.enrol(now, core.callers.holder(user, id), question)
        case RevokeNode():
            body = revocations.revoke_node(core, now, user, question.node)
        case ReadRevoked():
            body = revocations.revocation_list(core)
        case ListDevices():
            body = devices.list_devices(core)
        case AddDevices():
            body = devices.add_devices(core, now, user, question)
        case RevokeDevices():
            body = devices.revoke_devices(core, now, question)
        case ReadAudit():
            if not 1 <= question.lines <= audit.LONGEST:
                raise ConfigError(f"lines: expected 1 to {audit.LONGEST}, got {question.lines}")
            body = AuditLog(now=now, entries=core.audit.last(question.lines))
        case ReadRollout():
            body = read_rollout(core, now, question)
        case StartRollout():
            body = start_rollout(core, now, user, id, question)
        case SteerRollout():
            body = steer_rollout(core, now, user, id, question)
        case StartLoop():
            body = start_loop(core, now, user, question)
        case ReadLoops():
            body = read_loops(core, now, question.model)
        case StopLoop():
            body = stop_loop(core, now, user, question.model)
        case ReadTree():
            body = _tree(core, now, question)
        case _:
            raise ConfigError(f"unknown request {question.verb!r}")
    return body


def _ping(core: Core, now: float, user: str) -> Pong:
    return Pong(
        now=now,
        nonce=core.nonce,
        version=core.version,
        started_at=core.started_at,
        nodes=len(core.registry),
        nodes_online=sum(node.online for node in core.registry),
        jobs_active=len(core.book.live),
        denied=core.denied,
        unknown=tuple(f"{node.node} {text}" for node in core.registry for text in core.adoption.unknown(node)),
        open=tuple(name for name, there in (("nodes", not core.registry.records.open), ("operators", not core.operators.open)) if not there),
        clocks={node.node: round(lead_s, 1) for node in core.registry if (lead_s := clock_lead_s(core, node)) is not None},
        disk=next(iter(core.storage_problems), ""),
        role=core.operators.role(user),
        troubles=(
            *core.storage_problems,
            *core.aside,
            *core.broker_users.troubles(now),
            *core.files.troubles(),
            *core.models.troubles(),
            *merged([*((node.node, text) for node in core.registry for text in node_troubles(core, now, node)), *core.senders.troubles(now)]),
        ),
    )


def _result(core: Core, now: float, job: Job, wanted: str) -> JobResult:
    if (served := serving_shown(core, job)) is not None:
        raise Refused(f"{job.id} is a serving job and has no result; `fogctl model pull {served.model}:{served.version}` fetches its model")
    has_model = job.state in ENDED and (job.digest or job.own_digests)  # a job that was cancelled, or failed at its end, may have one
    if job.state != FINISHED and not has_model:
        raise Refused(f"{job.id} is {job.state.replace('_', ' ')} and has no result{': ' + job.why if job.why else ''}")
    history, round_ = core.book[job.id].history, _kept_round(core, job, wanted)
    return JobResult(
        now=now,
        job=job.id,
        state=job.state,
        numbers=without_parts(history.rounds[round_].record.numbers if round_ in history.rounds else job.numbers),
        rounds=history.newest,
        digest=job.kept[round_] if round_ else job.digest,
        round=round_,
        status=job_status.status(core, now, job),
        model=card(core.book[job.id], round_),
        overlaid=bool(job.own) and core.book[job.id].method.gives_model,
    )


def _kept_round(core: Core, job: Job, wanted: str) -> int:
    """The earlier round that `wanted` ('', 'best' or a number) names; 0: the last one. Refused if its model is not here."""
    entry = core.book[job.id]
    last = entry.history.newest
    if wanted == "best":
        best = best_round(entry, {*job.kept, last} if entry.file.evaluation.keep_best else None)
        if best is None:
            raise Refused(f"no round of {job.id} was evaluated")
        number, hint = best, "evaluation.keep_best: true"
    elif not wanted or wanted.isdecimal():
        number, hint = int(wanted or last), "evaluation.keep_every"
    else:
        raise ConfigError(f"round: expected best or the number of a round, got {wanted!r}")
    if number == last:
        return 0
    if number not in job.kept:
        there = ", ".join(str(each) for each in (*sorted(job.kept), last))
        raise Refused(f"the model of round {number} was not kept, only of {there}; set {hint} in the job file")
    return number


def _drain(core: Core, now: float, question: DrainNode) -> Drained:
    node = _known(core, question.node)
    if node.drain == question.undo:
        core.drain(now, node, question.undo)
    return Drained(node=node.node, state=node.state, moving=() if question.undo else tuple(tasks_on(core, node.node)))


def _remove_node(core: Core, now: float, name: str) -> None:
    """A node that has only a record, or only a line of `fogctl enroll`, can be removed, too."""
    node = core.registry.get(name) if name in core.registry.records or name in core.enrolments else _known(core, name)
    if node is not None and node.state != OFFLINE:
        raise Refused(f"{name} {'is' if node.online else 'may still be'} online; stop its agent, and remove it once it is shown as offline")
    for job in (entry.job for entry in core.book.live if not entry.job.serves):
        if name in job.roster or any(name in (seat.node, seat.fetch) for seat in job.seats):
            raise Refused(f"{name} has a task of {job.id}, which is {job.state.replace('_', ' ')}; remove it when that job has ended")
    core.enrolments.withdraw(name)
    core.remove_node(now, name)


def _set(core: Core, now: float, user: str, question: SetNode) -> NodeSet:
    """The record with what the question names; the rest stays, and rights that nobody named follow the tier."""
    name, old = checked_id(question.node, "node"), core.registry.records.get(question.node)
    if name == user or name in core.operators:
        raise ConfigError(f"node {name!r} is the user of an operator; a node needs a name of its own")
    if why := core.revocations.refusal(name):
        raise Refused(why)
    labels, node = _labels(core, name, question), core.registry.get(name)
    if question.link is not UNSET:
        node = _known(core, name)
    if old is None and (labels is not None or question.link) and not (question.tier or question.site or question.rights or question.without):
        node = _known(core, name)
        _set_beside_record(core, now, question, labels)
        rights = tuple(right for right in RIGHTS if core.registry.records.open and right != "infer")  # that one always needs a record
        return NodeSet(node=name, tier=node.profile.tier, site=node.profile.site, rights=rights, seen=True, labels=node.labels)
    lacking = [key for key in ("tier", "site") if not getattr(question, key)] if old is None else []
    if lacking:
        raise ConfigError(f"node {name!r} has no record yet: pass {' and '.join(f'--{key}' for key in lacking)}, too")
    if both := sorted({*question.rights} & {*question.without}):
        raise ConfigError(f"rights: {both[0]} is both granted and taken away; choose one")
    tier, site = question.tier or (old.tier if old else ""), question.site or (old.site if old else "")
    record = config.convert({"tier": tier, "site": site, "rights": old.rights if old else None, "device": bool(old and old.device)}, NodeRecord)
    if question.rights or question.without:
        kept = {*record.allowed, *question.rights} - {*question.without}
        record = replace(record, rights=tuple(right for right in RIGHTS if right in kept))
    if record != old:
        core.admit(now, name, record)
    _set_beside_record(core, now, question, labels)
    shown = node.labels if node is not None else core.registry.records.labels(name)
    return NodeSet(node=name, tier=record.tier, site=record.site, rights=record.allowed, seen=node is not None, labels=shown)


def _set_beside_record(core: Core, now: float, question: SetNode, labels: dict[str, str] | None) -> None:
    """Set what neither admits a node nor changes its rights."""
    if labels is not None:
        core.label(now, question.node, labels)
    if question.link is not UNSET:
        core.set_metered(now, _known(core, question.node), question.link == "metered")


def _labels(core: Core, name: str, question: SetNode) -> dict[str, str] | None:
    """The operators' labels of the node after the question; None if it names none."""
    added, removed = question.labels or {}, set(question.without_labels or ())
    if both := sorted(added.keys() & removed):
        raise ConfigError(f"labels: {both[0]} is both set and removed; choose one")
    if odd := [key for key, value in added.items() if not value.isprintable()]:
        raise ConfigError(f"labels.{odd[0]}: expected printable characters on one line")
    labels = {key: value for key, value in (core.registry.records.labels(name) | added).items() if key not in removed}
    if len(labels) > MOST_LABELS:
        raise ConfigError(f"labels: {name} would have {len(labels)}, and the limit is {MOST_LABELS}; remove some with --no-label")
    return labels if added or removed else None


def _tree(core: Core, now: float, question: ReadTree) -> TreeReply:
    if question.job and question.spec is not None:
        raise ConfigError("spec: either a job or a job file, not both")
    entries: list[TreeEntry] = []
    why: tuple[str, ...] = ()
    if question.spec is not None:
        file, method = core.check(question.spec)
        job = topology.tried(core, file, method)
        name, entries, why = file.name, topology.of_seats(core, job.seats), explain_tree(job, file, core.registry)
    elif question.job:
        job = _job(core, question.job)
        name = job.id
        if job.seats or job.state not in ENDED:
            entries = topology.of_job(core, job)
        if job.seats and job.state not in ENDED:
            why = explain_tree(job, core.book[name].file, core.registry)
    else:
        name, entries = "", topology.of_fleet(core)
    return TreeReply(now=now, job=name, nodes=tuple(entries), usage=by_node(core, _job(core, name)) if question.job else {}, explanation=why)


def _job(core: Core, name: str) -> Job:
    if name not in core.book:
        raise ConfigError(f"job {name!r}: {config.suggest(name, sorted(core.book.names), 'job') if len(core.book) else 'there are no jobs yet'}")
    return core.book[name].job


def _known(core: Core, name: str) -> Node:
    node = core.registry.get(name)
    if node is None:
        raise ConfigError(f"node {name!r}: {config.suggest(name, [node.node for node in core.registry], 'node')}")
    return node
