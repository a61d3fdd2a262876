"""Checks that an operator may make a request, passes it to its handler, and writes the audit log. Pure. A wrong argument is one line, exit code 2."""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, FogError, Refused
from fog_common.wire.api.access_control import AuditLog, NodeRevoked
from fog_common.wire.api.fleet import NodeList, NodeRemoved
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
from fog_common.wire.api.states import CANCELLED, ENDED
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.api import devices, job_commands, job_status, models, node_commands, plans
from fog_coordinator.api.job_results import job_result
from fog_coordinator.api.job_status import named_job
from fog_coordinator.api.logs import job_log, worker_log
from fog_coordinator.api.nodes import named_node, node_details, node_summary
from fog_coordinator.api.overview import overview, ping
from fog_coordinator.api.rollouts import read_rollout, start_rollout, steer_rollout
from fog_coordinator.api.topology import read_tree
from fog_coordinator.core import Core
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.retraining.commands import read_loops, start_loop, stop_loop
from fog_coordinator.security import audit
from fog_coordinator.state.effects import ShareResult
from fog_coordinator.state.wall_clock import WallClock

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
            core.audit.refused(now, user, verb, _subject(request), str(error))
        return Reply(request.id, exit_code=error.exit_code, error=str(error)), None
    if question.needs != "read" and not (isinstance(body, NodeRevoked) and body.repeated):
        subject = body.job if isinstance(body, Submitted) else _subject(request)  # a name that was used before gets a number
        id = question.token if isinstance(question, EnrolNodes) else request.id  # fogctl asks until the broker has the users
        core.audit.changed(now, user, id, request.verb, subject)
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
    match question:
        case Ping():
            return ping(core, now, user)
        case SubmitJob():
            return job_commands.submit(core, now, user, id, question)
        case PlanJob():
            return plans.dry_run(core, now, question.spec)
        case ListJobs():
            jobs = sorted(core.book.jobs, key=lambda job: -job.order)
            listed = tuple(job_status.summary(core, now, job) for job in jobs if not (question.active and job.state in ENDED))
            return JobList(now=now, jobs=listed)
        case ReadJob():
            status = job_status.status(core, now, named_job(core, question.job), question.after)
            if core.storage_problems and status.state not in ENDED:
                return replace(status, problems=(*core.storage_problems, *status.problems))
            return status
        case CancelJob(keep=False) if core.adoption.dismiss(question.job):
            return JobNow(job=question.job, state=CANCELLED)
        case CancelJob():
            return job_commands.cancel(core, now, named_job(core, question.job), question.keep)
        case StopJob():
            return job_commands.stop(core, now, named_job(core, question.job))
        case PauseJob():
            return job_commands.pause(core, now, user, named_job(core, question.job))
        case ResumeJob():
            return job_commands.resume(core, now, user, named_job(core, question.job))
        case RemoveJob():
            if not core.audit.is_done(user, id, question.verb):
                job_commands.remove(core, now, named_job(core, question.job), question.discard)
            return JobRemoved(job=question.job)
        case ReadLog():
            return job_log(core, now, named_job(core, question.job), question)
        case ReadWorkerLog():
            return worker_log(core, now, user, named_job(core, question.job), named_node(core, question.node), question)
        case ReadDataStats():
            return core.stats_relay.fetch(now, user, named_node(core, question.node), question.ask)
        case FetchResult():
            return job_result(core, now, named_job(core, question.job), question.round)
        case OpenFile():
            return core.files.open(FilePeer(user, question.session), question.digest, core.callers.holder(user, id))
        case PutFile():
            file = StoredFile(question.digest, question.size_bytes)
            return core.files.receive(now, FilePeer(user, question.session), file, core.callers.holder(user, id))
        case ReadUpload():
            return core.files.upload_state(now, FilePeer(user, question.session), question.digest)
        case ListModels():
            return models.listed(core, now, question.model)
        case ReadModel():
            return models.details(core, now, question)
        case PushModel():
            return models.push(core, user, question)
        case PushModule():
            return models.push_module(core, now, user, question)
        case PushWeights():
            return models.push_weights(core, now, user, question)
        case ReadPush():
            return models.push_state(core, question)
        case TagModel():
            return models.set_tag(core, user, question)
        case RemoveModel():
            return models.remove(core, user, question.model)
        case OpenInference():
            return core.ingress.open(now, user, question, core.callers.holder(user, id))
        case ListNodes():
            return NodeList(now=now, nodes=tuple(node_summary(core, now, node) for node in core.registry))
        case ReadTop():
            return overview(core, now)
        case ReadNode():
            return node_details(core, now, named_node(core, question.node))
        case DrainNode():
            return node_commands.drain(core, now, question)
        case SetNode():
            return node_commands.set_record(core, now, user, question)
        case RemoveNode():
            if not core.audit.is_done(user, id, question.verb):
                node_commands.remove(core, now, question.node)
            return NodeRemoved(node=question.node, admitted=not core.registry.records.lack(question.node))
        case EnrolNodes():
            return core.enrolments.enrol(now, core.callers.holder(user, id), question)
        case RevokeNode():
            return node_commands.revoke_node(core, now, user, question.node)
        case ReadRevoked():
            return node_commands.revocation_list(core)
        case ListDevices():
            return devices.list_devices(core)
        case AddDevices():
            return devices.add_devices(core, now, user, question)
        case RevokeDevices():
            return devices.revoke_devices(core, now, question)
        case ReadAudit():
            if not 1 <= question.lines <= audit.LONGEST:
                raise ConfigError(f"lines: expected 1 to {audit.LONGEST}, got {question.lines}")
            return AuditLog(now=now, entries=core.audit.last(question.lines))
        case ReadRollout():
            return read_rollout(core, now, question)
        case StartRollout():
            return start_rollout(core, now, user, id, question)
        case SteerRollout():
            return steer_rollout(core, now, user, id, question)
        case StartLoop():
            return start_loop(core, now, user, question)
        case ReadLoops():
            return read_loops(core, now, question.model)
        case StopLoop():
            return stop_loop(core, now, user, question.model)
        case ReadTree():
            return read_tree(core, now, question)
        case _:
            raise ConfigError(f"unknown request {question.verb!r}")
