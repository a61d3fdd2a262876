"""Authorises an operator's request to the coordinator, passes it to its handler, and writes the audit log.

An invalid argument is answered with a one-line error and exit code 2. This module does no I/O: replies are queued in
the core as effects, which the caller performs.
"""

from __future__ import annotations

from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError, FogError, Refused
from fog_common.wire.api.access_control import AuditLog, NodeRevoked
from fog_common.wire.api.alarms import Alarm, AlarmList, MachineList
from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.fleet import NodeRemoved
from fog_common.wire.api.jobs import JobList, JobRemoved, JobResult, JobStateReply, JobSubmitted
from fog_common.wire.api.operators import OperatorsRevoked
from fog_common.wire.api.requests import (
    API_REQUESTS,
    AcceptDrift,
    AcknowledgeAlarms,
    AddDevices,
    ApiRequest,
    CancelJob,
    ChangeRecording,
    CloseAlarms,
    ControlRollout,
    DrainNode,
    EnrolNodes,
    FetchResult,
    ForgetMachine,
    ListAlarms,
    ListDevices,
    ListJobs,
    ListMachines,
    ListModels,
    ListNodes,
    ListOperators,
    ListWatches,
    OpenFile,
    OpenInference,
    PauseJob,
    Ping,
    PlanJob,
    PushModel,
    PushModule,
    PushWeights,
    PutFile,
    ReadAgentLog,
    ReadAlarm,
    ReadAttention,
    ReadAudit,
    ReadCaStatus,
    ReadContents,
    ReadDataStats,
    ReadJob,
    ReadLog,
    ReadLoops,
    ReadModel,
    ReadNode,
    ReadPush,
    ReadRecordings,
    ReadRevocationList,
    ReadRollout,
    ReadServingHistory,
    ReadTop,
    ReadTree,
    ReadUpload,
    ReadWorkerLog,
    RelayExamples,
    RelearnMachine,
    ReleaseAlarms,
    RemoveJob,
    RemoveModel,
    RemoveNode,
    ReopenAlarms,
    ResumeJob,
    RevokeDevices,
    RevokeNode,
    RevokeOperators,
    SetNode,
    SilenceAlarms,
    StartLoop,
    StartRollout,
    StartWatch,
    StopJob,
    StopLoop,
    StopWatch,
    SubmitJob,
    TagModel,
    TryNotifications,
    TuneMachine,
)
from fog_common.wire.api.states import CANCELLED, ENDED_STATES
from fog_common.wire.control.messages import Reply, Request
from fog_common.wire.data.examples import RelayedExamples
from fog_common.wire.serving.deployment import StoredFile
from fog_coordinator.api import alarms, devices, job_commands, job_status, models, node_commands, plans
from fog_coordinator.api.drift import accept_drift
from fog_coordinator.api.job_results import job_result
from fog_coordinator.api.job_status import require_job
from fog_coordinator.api.logs import agent_log, job_log, worker_log
from fog_coordinator.api.nodes import announced_contents, node_details, node_list, require_node
from fog_coordinator.api.operator_commands import list_operators, revoke_operators
from fog_coordinator.api.overview import overview, ping
from fog_coordinator.api.rollouts import control_rollout, read_rollout, start_rollout
from fog_coordinator.api.serving_history import serving_history
from fog_coordinator.api.topology import read_tree
from fog_coordinator.attention.fleet import read_attention
from fog_coordinator.core import Core
from fog_coordinator.files.uploads import FilePeer
from fog_coordinator.retraining.commands import read_loops, start_loop, stop_loop
from fog_coordinator.security import audit
from fog_coordinator.state.effects import ShareResult
from fog_coordinator.state.wall_clock import WallClock
from fog_coordinator.watching.commands import list_watches, start_watch, stop_watch

RELATIVE_TIME_FIELDS: Final = frozenset({"now", "since", "until", "made_at", "expires_at"})
"""The time fields that clients read relative to the reply's `now`."""
EVENT_TIME_FIELDS: Final = frozenset({"at", "submitted_at", "started_at", "ended_at", "created_at"})
"""The fields that hold the date of an event."""
_MEANINGFUL_ZEROS: Final = {TuneMachine.command: ("hold_s",), SilenceAlarms.command: ("duration_s",)}
"""The arguments that the audit log has even if they are 0."""

_REPLY_MODULE_PREFIX: Final = "fog_common.wire.api."
"""Only structs of these modules are converted. The others come from nodes and hold the nodes' own times."""


def with_unix_times(body: Struct, wall_clock: WallClock) -> Struct:
    """Return the reply body with its times converted from the coordinator's clock to Unix time."""

    def convert_times(name: str, value: Any) -> Any:
        if isinstance(value, float) and value:  # 0 stands for unknown
            if name in RELATIVE_TIME_FIELDS:
                return wall_clock.unix_time(value)
            if name in EVENT_TIME_FIELDS:
                return wall_clock.unix_time_of_event(value)
        # A job's `history` is skipped: it has many rounds, and their times count from the start of the job.
        if isinstance(value, tuple) and value and isinstance(value[0], Struct) and name != "history":
            return tuple(convert_times(name, item) for item in value)
        if isinstance(value, Struct) and type(value).__module__.startswith(_REPLY_MODULE_PREFIX):
            return replace(
                value, **{field: convert_times(field, getattr(value, field)) for field in value.__struct_fields__}
            )
        return value

    has_unix_times = wall_clock.has_no_offset or isinstance(body, Alarm | AlarmList | MachineList)
    converted: Struct = body if has_unix_times else convert_times("", body)
    return converted


# -- requests ------------------------------------------------------------------------------


def handle_request(core: Core, now: float, user: str, session: str, request: Request) -> None:
    """Carry out a request and queue the reply among the core's effects.

    The reply goes to `session`, one running client of the user. Bad input gives an error reply, not an exception.
    """
    core.ensure_started(now)
    reply, share_result = _build_reply(core, now, user, request)
    core.send_reply(now, user, session, reply, share_result)


def _build_reply(core: Core, now: float, user: str, request: Request) -> tuple[Reply, ShareResult | None]:
    """Return the reply and, if it names a job's weights, the effect that makes them available for download."""
    request_type = API_REQUESTS.get(request.command)
    try:
        _record_request(core, now, user, request)
        _authorise(core, user, request, request_type)
        if request_type is None:
            raise ConfigError(f"unknown request {request.command!r}; this coordinator knows {', '.join(API_REQUESTS)}")
        core.disk_status.check_request(request_type)
        api_request = config.convert(request.arguments, request_type)
        body = with_unix_times(_dispatch(core, now, user, request.id, api_request), core.wall_clock)
    except FogError as error:
        is_change = request_type and request_type.required_role != "read"
        if core.disk_status.writable and (isinstance(error, Forbidden) or is_change):
            # Unknown commands share one name, or a user could make up enough of them to flood the audit log.
            command = request.command if request_type else "unknown"
            core.audit.record_refusal(now, user, command, _audit_subject(request), str(error))
        return Reply(request.id, exit_code=error.exit_code, error=str(error)), None
    if api_request.required_role != "read" and not _is_repeated_revocation(body):
        # A new job's id comes from the reply, because a name that was used before gets a number appended.
        subject = body.job if isinstance(body, JobSubmitted) else _audit_subject(request)
        # fogctl repeats an enrolment with the same token until the broker has the nodes' accounts. Log it only once.
        # The same goes for a change of recordings, which it repeats until the nodes have answered.
        request_id = (
            api_request.token
            if isinstance(api_request, EnrolNodes | ChangeRecording | TryNotifications)
            else request.id
        )
        core.audit.record_change(now, user, request_id, request.command, subject)
        core.files.sweep(now)  # the change may have left stored files unused
    reply = Reply(request.id, body)
    if isinstance(body, JobResult) and body.digest:
        return reply, ShareResult(body.job, body.digest, body.round)
    return reply, None


def _record_request(core: Core, now: float, user: str, request: Request) -> None:
    """Remember when an operator was last heard of. A revoked one counts too, for the list of `broker.crl`."""
    signer = core.callers.signer_of(user, request.id)
    if signer is not None or (core.operators.role(user) and core.node_table.get(user) is None):
        core.revocations.record_request(core.wall_clock.unix_time(now), user, signer)
        core.ca_change.on_request(signer)


def _is_repeated_revocation(body: Struct) -> bool:
    if isinstance(body, OperatorsRevoked):
        return all(operator.repeated for operator in body.operators)
    return isinstance(body, NodeRevoked) and body.repeated


class Forbidden(Refused):
    """The user is not allowed to make this request."""


def _authorise(core: Core, user: str, request: Request, request_type: type[ApiRequest[Any]] | None) -> None:
    """Raise Forbidden unless the user may make the request.

    The arguments are validated only afterwards, so that an unauthorised user learns nothing from their errors.
    """
    if core.node_table.get(user) is not None or user in core.node_table.records:
        raise Forbidden(
            f"{user!r} is a node, and nodes may not send requests to the coordinator: "
            "use an operator's user (`fogctl broker init --operator NAME`)"
        )
    # The roles are "read", "submit" and "admin". With "submit", a user may act only on their own jobs.
    required_role = request_type.required_role if request_type else "read"
    job = str(request.arguments.get("job"))
    entry = core.job_table.get(job) if required_role == "submit" or request_type is ReadWorkerLog else None
    owner = entry.job.user if entry else None
    # It changes nothing, but needs the same role as a job that reads a node's data.
    if request_type is ReadDataStats:
        required_role = "submit"
    if request_type is ReadAgentLog:  # it tells of every operator's jobs, and of the node's configuration
        required_role = "admin"
    if request_type is CancelJob and owner is None and core.adoption.nodes_with_job(job):
        required_role = "admin"  # only nodes know this job, so its owner is unknown
    if reason := core.operators.refusal(user, request.command, required_role, owner):
        raise Forbidden(reason)


def _audit_subject(request: Request) -> str:
    """Return what a request is about, for the audit log, such as 'digits' or 'pi-1 tier=fog'."""
    arguments = {
        name: value
        for name, value in request.arguments.items()
        if (value or (value == 0 and name in _MEANINGFUL_ZEROS.get(request.command, ())))
        and name
        not in ("spec", "training", "serving", "token", "session", "order", "certificate", "one_time_key", "signed")
    }
    if isinstance(module := arguments.pop("module", None), dict):
        arguments |= {name: module.get(name) for name in ("file", "factory")}
    if isinstance(file := arguments.get("file"), dict):
        arguments["file"] = str(file.get("digest"))[:12]
    if isinstance(labels := arguments.get("labels"), dict):
        arguments["labels"] = [f"{key}={value}" for key, value in labels.items()]
    if "discard" in arguments:
        arguments["discard"] = "model"  # the digest of the model to discard would fill the line
    subject = (
        arguments.pop("job", "")
        or arguments.pop("node", "")
        or arguments.pop("model", "")
        or arguments.pop("machine", "")
        or (arguments.pop("name", "") if request.command == ChangeRecording.command else "")
        or str(arguments.pop("digest", ""))[:12]
    )
    if isinstance(arguments.get("nodes"), list | tuple) and not subject:
        subject = ",".join(map(str, arguments.pop("nodes")))
    for name in ("operators", "alarms"):
        if isinstance(arguments.get(name), list | tuple):
            subject = ",".join(map(str, arguments.pop(name)))
    if isinstance(spec := request.arguments.get("spec"), dict):
        subject = spec.get("name", subject)
    words = [str(subject)]
    for name, value in arguments.items():
        shown_value = ",".join(map(str, value)) if isinstance(value, list | tuple) else value
        words.append(f"{name}={shown_value}")
    return " ".join(words)


def _dispatch(core: Core, now: float, user: str, request_id: str, request: ApiRequest[Any]) -> Struct:
    """Call the request's handler and return the body of the reply.

    `signer_of` gives the holder of the certificate that signed the request, if any. `is_repeat` is true if a client has
    resent a change that was already made.
    """
    signer = core.callers.signer_of(user, request_id)
    match request:
        case Ping():
            return ping(core, now, user)
        case SubmitJob():
            return job_commands.submit(core, now, user, request_id, request)
        case PlanJob():
            with core.node_table.planning_turn("plan"):
                return plans.dry_run(core, now, request.spec, request.blocks or ())
        case ListJobs():
            jobs = sorted(core.job_table.jobs, key=lambda job: -job.order)
            summaries = tuple(
                job_status.summary(core, now, job) for job in jobs if not (request.active and job.state in ENDED_STATES)
            )
            return JobList(now=now, jobs=summaries)
        case ReadJob():
            status = job_status.status(core, now, require_job(core, request.job), request.after)
            if core.storage_problems and status.state not in ENDED_STATES:
                return replace(status, problems=(*core.storage_problems, *status.problems))
            return status
        # Adoption recovers jobs that nodes still run, but that the coordinator has lost. `keep` would save the model.
        case CancelJob(keep=False) if core.adoption.discard_job(request.job):
            return JobStateReply(job=request.job, state=CANCELLED)
        case CancelJob():
            return job_commands.cancel(core, now, require_job(core, request.job), request.keep)
        case StopJob():
            return job_commands.stop(core, now, require_job(core, request.job))
        case PauseJob():
            return job_commands.pause(core, now, user, require_job(core, request.job))
        case ResumeJob():
            return job_commands.resume(core, now, user, require_job(core, request.job))
        case RemoveJob():
            if not core.audit.is_repeat(user, request_id, request.command):
                job_commands.remove(core, now, require_job(core, request.job), request.discard)
            return JobRemoved(job=request.job)
        case ReadLog():
            return job_log(core, now, require_job(core, request.job), request)
        case ReadWorkerLog():
            return worker_log(
                core, now, user, require_job(core, request.job), require_node(core, request.node), request
            )
        case ReadAgentLog():
            return agent_log(core, now, user, signer, require_node(core, request.node), request)
        case ReadContents():
            return announced_contents(core.node_table, request.name)
        case ReadDataStats():
            node = require_node(core, request.node)
            if obstacle := core.ca_change.query_obstacle(node, signer):
                return RelayedStats(absent=f"it {obstacle}")
            return core.relay.fetch_stats(now, user, node, request.ask)
        case RelayExamples():
            if not core.disk_status.writable:  # the audit log could not record it
                raise Refused(f"examples and events are not passed on: {core.disk_status.problem}")
            node = require_node(core, request.node)
            if obstacle := core.ca_change.query_obstacle(node, signer):
                return RelayedExamples(absent=f"it {obstacle}")
            return core.relay.fetch_examples(now, user, node, request.order)
        case ReadRecordings() | ChangeRecording():
            return core.recording_relay.fetch(now, user, core.operators.role(user) == "admin", core.node_table, request)
        case FetchResult():
            return job_result(core, now, require_job(core, request.job), request.round)
        case OpenFile():
            return core.files.open(FilePeer(user, request.session), request.digest, signer)
        case PutFile():
            file = StoredFile(request.digest, request.size_bytes)
            return core.files.receive(now, FilePeer(user, request.session), file, signer)
        case ReadUpload():
            return core.files.upload_state(now, FilePeer(user, request.session), request.digest)
        case ListModels():
            return models.list_models(core, now, request.model)
        case ReadModel():
            return models.model_details(core, now, request)
        case PushModel():
            return models.push(core, user, request)
        case PushModule():
            return models.push_module(core, now, user, request)
        case PushWeights():
            return models.push_weights(core, now, user, request)
        case ReadPush():
            return models.push_state(core, request)
        case TagModel():
            return models.set_tag(core, user, request)
        case RemoveModel():
            return models.remove(core, user, request.model)
        case OpenInference():
            return core.ingress.open_route(now, user, request, signer)
        case ListNodes():
            return node_list(core, now)
        case ReadTop():  # the overview that `fogctl top` shows
            return overview(core, now)
        case ListAlarms():
            return alarms.list_alarms(core, now, request)
        case ReadAlarm():
            return alarms.described(core, alarms.require_alarm(core, request.alarm))
        case AcknowledgeAlarms():
            return alarms.acknowledge(core, now, user, request.alarms, request.note)
        case CloseAlarms():
            return alarms.close(core, now, user, request_id, request)
        case ReopenAlarms():
            return alarms.reopen(core, now, user, request_id, request)
        case ReleaseAlarms():
            return alarms.release(core, now, user, request)
        case RelearnMachine():
            return alarms.relearn(core, now, user, request_id, request)
        case StartWatch():
            return start_watch(core, now, user, request)
        case ListWatches():
            return list_watches(core, now, request.model)
        case StopWatch():
            return stop_watch(core, now, user, request.model)
        case SilenceAlarms():
            return alarms.silence(core, now, user, request)
        case TryNotifications():
            return core.alarms.notifier.test(now, core.alarms.unix_time(now), user, request.token)
        case ListMachines():
            return alarms.list_machines(core, now, request.machine)
        case TuneMachine():
            return alarms.tune(core, now, user, request)
        case ForgetMachine():
            return alarms.forget(core, now, user, request)
        case ReadAttention():
            return read_attention(core, now)
        case ReadNode():
            return node_details(core, now, require_node(core, request.node))
        case DrainNode():
            return node_commands.drain(core, now, request)
        case SetNode():
            return node_commands.set_record(core, now, user, request)
        case RemoveNode():
            if not core.audit.is_repeat(user, request_id, request.command):
                node_commands.remove(core, now, request.node)
            may_join = not core.node_table.records.exclusion_reason(request.node)
            on_disk = core.lost_disks.on_disk_of(now, request.node)
            return NodeRemoved(node=request.node, admitted=may_join, on_disk=on_disk)
        case EnrolNodes():
            return node_commands.enrol(core, now, signer, request)
        case RevokeNode():
            return node_commands.revoke_node(core, now, user, request.node)
        case ListOperators():
            return list_operators(core)
        case RevokeOperators():
            return revoke_operators(core, now, user, request)
        case ReadCaStatus():
            return core.ca_change.status(now)
        case ReadRevocationList():
            return node_commands.revocation_list(core)
        case ListDevices():
            return devices.list_devices(core)
        case AddDevices():
            return devices.add_devices(core, now, user, request)
        case RevokeDevices():
            return devices.revoke_devices(core, now, request)
        case ReadAudit():
            if not 1 <= request.lines <= audit.MAX_ENTRIES:
                raise ConfigError(f"lines: expected 1 to {audit.MAX_ENTRIES}, got {request.lines}")
            return AuditLog(now=now, entries=core.audit.last_entries(request.lines))
        case ReadServingHistory():
            return serving_history(core, now, request)
        case ReadRollout():
            return read_rollout(core, now, request)
        case StartRollout():
            return start_rollout(core, now, user, request_id, request)
        case ControlRollout():
            return control_rollout(core, now, user, request_id, request)
        case AcceptDrift():
            return accept_drift(core, now, user, request_id, request)
        case StartLoop():  # a loop retrains a served model as labels arrive
            return start_loop(core, now, user, request)
        case ReadLoops():
            return read_loops(core, now, request.model)
        case StopLoop():
            return stop_loop(core, now, user, request.model)
        case ReadTree():  # the topology of a job or of all nodes
            return read_tree(core, now, request)
        case _:
            raise ConfigError(f"unknown request {request.command!r}")
