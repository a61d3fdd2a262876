"""`fogctl doctor` checks this machine, the broker, its access rules and the coordinator, and suggests fixes.

The broker is tested with echoes, which are messages that fogctl sends to its inbox, the MQTT topics addressed to it. A
"broker node" is one server of a broker cluster.
"""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from fog_common.errors import FogError, Refused, TooLarge, Unreachable
from fog_common.grouping import grouped
from fog_common.wire.api.fleet import Pong
from fog_common.wire.api.requests import ListJobs, Ping, ReadAttention
from fog_common.wire.api.states import PAUSED
from fog_common.wire.clocks import DAY_S, MAX_CLOCK_SKEW_S, format_clock_skew, format_utc
from fog_common.wire.control.fragments import payload_limit_warning
from fog_common.wire.text import format_count, format_list, group_nodes_by_text, mask_paths_and_numbers
from fogctl.session import Session
from fogctl.show.attention import attention_text
from fogctl.show.source_states import describe_events, source_findings

if TYPE_CHECKING:
    from fog_common.wire.api.jobs import JobStatus
    from fog_common.wire.api.serving import ServingInfo
    from foglearn.client import Client
    from foglearn.job_polling import RequestClient
    from foglearn.settings import Settings

STATE_LABELS: Final = {"ok": "ok  ", "warning": "warn", "failed": "FAIL", "skipped": "-   "}
MAX_PROBE_BYTES: Final = 256 * 1024
"""The size of the longest message that workers send."""
MIN_PROBE_BYTES: Final = 4096
ECHO_OVERHEAD_BYTES: Final = 128
"""The most bytes that an echo message needs on top of its padding."""
BROKER_NODE_TIMEOUT_S: Final = 3.0
"""How long each node of a broker cluster has to answer."""
MAX_SOURCE_CHECKS: Final = 8
"""The most problems that are shown for the sources of one job."""
CHECKED_IN_DETAIL: Final = ("coordinator", "node", "source", "events")
"""The kinds of items that need attention for which there are checks of their own."""
GRACE_PERIOD_S: Final = 0.5
"""How much longer to wait for a forged or overtaken message before concluding that the broker dropped it."""
NTP_HINT: Final = "(`sudo timedatectl set-ntp true`)"
MAX_NODES_NAMED: Final = 3
"""The most nodes that one line lists by name."""


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check.

    `state` is "ok", "warning" (it works, with a limitation), "failed" or "skipped". `found` says what was observed.
    `do` is the suggested fix, and is empty if there is none.
    """

    name: str
    state: str
    found: str
    do: str = ""
    exit_code: int = 1
    """The code with which fogctl exits if this is the first check that failed."""


def compare_clocks(pong: Pong, now: float) -> Iterator[Check]:
    """Yield a finding on this machine and the coordinator, then one for each group of nodes with a wrong clock.

    `now` is this machine's Unix time when `pong` arrived. If it differs from the coordinator's time, the clock that
    more nodes agree with is taken to be right. In a tie, that is this machine's.

    The `Pong` has the coordinator's time (`now`) and the seconds by which each online node is ahead of it (`clocks`).
    """
    coordinator_offset_s = pong.now - now
    agree_with_coordinator = sum(abs(offset_s) <= MAX_CLOCK_SKEW_S for offset_s in pong.clocks.values())
    agree_with_us = sum(abs(offset_s + coordinator_offset_s) <= MAX_CLOCK_SKEW_S for offset_s in pong.clocks.values())
    reference_offset_s = 0.0  # how far the clock that is taken to be right is ahead of the coordinator's
    if abs(coordinator_offset_s) <= MAX_CLOCK_SKEW_S:
        nodes_text = f" and {format_count(agree_with_coordinator, 'node')}" if agree_with_coordinator else ""
        yield Check("clocks", "ok", f"this machine agrees with the coordinator{nodes_text}")
    elif agree_with_coordinator > agree_with_us:
        message = (
            f"this machine's clock is {format_clock_skew(-coordinator_offset_s)} those of the coordinator and "
            f"{format_count(agree_with_coordinator, 'node')}, which say {format_utc(pong.now)}"
        )
        yield Check(
            "clocks",
            "warning",
            message,
            f"set this machine's clock {NTP_HINT}, unless {format_utc(now)} is right; then set the others",
        )
    else:
        reference_offset_s = -coordinator_offset_s
        nodes_text = f" and {format_count(agree_with_us, 'node')}" if agree_with_us else ""
        message = (
            f"the coordinator's clock says {format_utc(pong.now)}, "
            f"{format_clock_skew(coordinator_offset_s)} this machine{nodes_text}"
        )
        remedy = (
            f"set {'its clock' if agree_with_us else 'the wrong clock'} {NTP_HINT}: "
            "certificates follow the coordinator's, which needs no restart"
        )
        yield Check("clocks", "failed" if abs(coordinator_offset_s) >= DAY_S else "warning", message, remedy)
    nodes_by_offset: dict[str, list[str]] = {}
    for node, node_offset_s in sorted(pong.clocks.items()):
        if abs(node_offset_s - reference_offset_s) > MAX_CLOCK_SKEW_S:
            offset_text = format_clock_skew(node_offset_s - reference_offset_s)
            nodes_by_offset.setdefault(offset_text, []).append(node)
    for offset_text, names in nodes_by_offset.items():
        node_list = format_list(names, MAX_NODES_NAMED)
        message = f"{node_list}: {offset_text} {'this machine' if reference_offset_s else 'the coordinator'}"
        yield Check(
            "clocks",
            "warning",
            message,
            f"set the clock there {NTP_HINT}: "
            "jobs do not need it, but logs and the check of the broker's certificate do",
        )


class Unwell(FogError):
    """Raised when at least one check has failed. `details` holds all checks, for --json."""

    def __init__(self, checks: list[Check]) -> None:
        failed_checks = [check for check in checks if check.state == "failed"]
        super().__init__(
            f"{len(failed_checks)} of {len(checks)} checks failed: {', '.join(check.name for check in failed_checks)}"
        )
        self.exit_code = failed_checks[0].exit_code
        self.details = {"checks": [asdict(check) for check in checks]}


def doctor(session: Session) -> None:
    """Check this machine, the broker, its access rules and the fleet, and suggest fixes."""
    checks = [*check_machine(), *check_fleet(session)]
    lines = []
    for check in checks:
        lines.append(f"{STATE_LABELS[check.state]}  {check.name}: {check.found}")
        if check.do:
            lines.append(f"      {check.do}")
    has_failed = any(check.state == "failed" for check in checks)
    if not (has_failed and session.out.json):  # otherwise the error carries the checks
        session.out.result({"checks": [asdict(check) for check in checks]}, lines)
    if has_failed:
        raise Unwell(checks)


def check_machine() -> Iterator[Check]:
    """Check Python, the installed packages and mosquitto. This needs no network."""
    from importlib.metadata import PackageNotFoundError, version

    bits = 64 if sys.maxsize > 2**32 else 32
    python = f"{'.'.join(map(str, sys.version_info[:3]))}, {bits} bit"
    is_supported = sys.version_info >= (3, 11) and bits == 64
    yield Check(
        "python",
        "ok" if is_supported else "failed",
        python,
        "" if is_supported else "install a 64-bit Python 3.11 or newer",
    )
    installed = []
    missing = []
    for name in ("foglearn", "paho-mqtt", "msgspec", "pyyaml", "blake3"):
        try:
            installed.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            missing.append(name)
    yield Check(
        "packages",
        "failed" if missing else "ok",
        ", ".join(installed),
        f"pip install {' '.join(missing)}" if missing else "",
    )
    no_torch = "not installed; sensors and serving need none, and `fogctl docs install` says what does"
    yield Check("torch", "ok", version("torch") if find_spec("torch") else no_torch)
    path = shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin:/usr/local/sbin:/sbin")
    yield Check(
        "mosquitto",
        "ok" if path else "warning",
        path or "not on PATH",
        "" if path else "only the broker's machine needs it: apt install mosquitto; `fogctl demo` does without",
    )


def check_fleet(session: Session) -> Iterator[Check]:
    """Check the operator's credentials, the broker and the coordinator."""
    settings = session.settings()
    yield from _check_security(settings)
    try:
        with session.client() as client:
            anonymous = not (settings.broker.username or settings.broker.tls_cert)
            yield Check(
                "broker", "ok", f"{client.broker_address}, as {'an anonymous user' if anonymous else settings.user}"
            )
            yield from _check_broker_nodes(settings, client.timeout_s)
            yield from _check_messaging(client, anonymous)
            yield from _check_coordinator(client)
    except Refused as error:
        yield Check(
            "broker",
            "failed",
            str(error),
            "use the files that `fogctl broker init` made (its fogctl-*.yaml)",
            error.exit_code,
        )
    except Unreachable as error:
        from fogctl.blocked_broker import explain_blocked_broker

        findings = explain_blocked_broker(settings.broker) or [
            (str(error), "start it, or name it with --broker HOST:PORT; for a network: `fogctl broker init`")
        ]
        for found, remedy in findings:
            yield Check("broker", "failed", found, remedy, error.exit_code)
    except FogError as error:
        yield Check("broker", "failed", str(error), "", error.exit_code)


def _check_broker_nodes(settings: Settings, timeout_s: float) -> Iterator[Check]:
    """Check each node of `broker.hosts` by itself."""
    from foglearn.client import Client

    if not settings.broker.hosts:
        return
    for endpoint in settings.broker.endpoints:
        try:
            with Client(replace(settings, broker=endpoint), min(timeout_s, BROKER_NODE_TIMEOUT_S)):
                yield Check("broker node", "ok", endpoint.address_text)
        except FogError as error:
            yield Check(
                "broker node",
                "warning",
                str(error).partition("; is it")[0],  # without the advice that is meant for a single broker
                "clients use the other nodes; a cluster needs more than half of them",
            )


def _check_security(settings: Settings) -> Iterator[Check]:
    """Check the operator's certificates, and warn if `insecure` is set.

    That setting allows a connection without TLS, and "unsealed" messages, which are not encrypted end to end.
    """
    from fog_common.identity.certificate_check import check_certificates

    try:
        if line := check_certificates(settings.user, settings.broker, settings.identity):
            yield Check("certificate", "ok", line)
    except FogError as error:
        yield Check("certificate", "failed", str(error), "", error.exit_code)
    if settings.broker.insecure:
        if settings.broker.has_tls:
            exposure = "unsealed files and answers are accepted"
        else:
            exposure = "the network can read passwords and messages"
        yield Check(
            "plain text",
            "warning",
            f"`insecure: true`: {exposure}",
            "`fogctl docs upgrade` explains how to move a fleet to TLS",
        )


def _check_messaging(client: Client, anonymous: bool) -> Iterator[Check]:
    """Check the round trip to our own inbox, the broker's access list, and its limit on message size.

    The access list passes if the broker drops a message that is sent under another user's name.
    """
    if client.denied_subscriptions:
        yield Check(
            "inbox",
            "failed",
            f"the broker refuses user {client.user!r} the subscription {', '.join(client.denied_subscriptions)}",
            "correct its access list, unless an admin's `fogctl operator list` shows that you are revoked",
            Refused.exit_code,
        )
        return
    started_at = time.monotonic()
    own_echo = client.send_echo("own")
    arrival_times = client.wait_for_echo(own_echo, client.timeout_s)
    if own_echo not in arrival_times:
        yield Check(
            "round trip",
            "failed",
            "a message to our own inbox did not come back",
            f"let user {client.user!r} write as itself and read its inbox: see the acl of `fogctl broker init`",
        )
        return
    round_trip_s = arrival_times[own_echo] - started_at
    yield Check("round trip", "ok", f"{round_trip_s * 1000:.1f} ms")
    size_check = _check_message_size(client)  # first, because the broker may disconnect a client that forges
    forged_echo = client.send_echo("forged", sender="doctor-forged")
    if forged_echo in client.wait_for_echo(forged_echo, round_trip_s + GRACE_PERIOD_S):
        message = "anybody may send in anybody's name" if anonymous else "a message in another's name was delivered"
        yield Check(
            "access list",
            "warning" if anonymous else "failed",
            message,
            "fine for a test on one machine; for a network use the files of `fogctl broker init`",
        )
    else:
        yield Check("access list", "ok", "a message in another's name was dropped")
    yield size_check


def _check_message_size(client: Client) -> Check:
    """Check that the broker delivers messages as large as a chunk of a tensor.

    A broker may drop a long message silently, so a short one is sent after it. If only the short one arrives, the check
    tries again with half the size.
    """
    size = MAX_PROBE_BYTES
    while size >= MIN_PROBE_BYTES:
        try:
            long_echo = client.send_echo("long", padding_bytes=size - ECHO_OVERHEAD_BYTES)
        except TooLarge as error:
            return Check("message size", "ok", f"up to {error.limit_bytes} B, as the broker announces")
        arrival_times = client.wait_for_echo(client.send_echo("short"), client.timeout_s)
        # Some brokers reorder messages, so the long one gets a little more time.
        if long_echo in arrival_times or long_echo in client.wait_for_echo(long_echo, GRACE_PERIOD_S):
            if size == MAX_PROBE_BYTES:
                return Check("message size", "ok", f"{size // 1024} KiB pass")
            return Check("message size", "warning", payload_limit_warning(size))
        size //= 2
    return Check(
        "message size",
        "failed",
        f"the broker drops messages of {size * 2} B",  # the last size that was tried
        "raise its limit (message_size_limit in mosquitto.conf)",
    )


def _check_coordinator(client: Client) -> Iterator[Check]:
    """Ping the coordinator, and turn the problems that it reports into checks."""
    try:
        reply = client.ask(Ping())
    except FogError as error:
        if isinstance(error, Refused) and "clock" in str(error):
            hint = f"for comparison, this machine's clock says {format_utc(time.time())}"
        elif isinstance(error, Refused):
            hint = ""  # the refusal gives its own reason, and starting a coordinator would not help
        else:
            hint = (
                f"start `fog-coordinator run` with this broker and fleet {client.settings.fleet!r}; "
                "if it runs, see its log and check its clock; "
                "a new operator gets no answer until the broker and the coordinator have restarted"
            )
        message = f"does not answer within {client.timeout_s:g} s" if isinstance(error, Unreachable) else str(error)
        yield Check("coordinator", "failed", message, hint, error.exit_code)
        return
    if reply.denied:
        text = f"answers, but the broker refuses it the subscription {', '.join(reply.denied)}"
        yield Check("coordinator", "failed", text, "correct its access list", Refused.exit_code)
        return
    online = reply.nodes_online
    text = (
        f"answers, {online} of {reply.nodes} nodes online, "
        f"{format_count(reply.jobs_active, 'active job')}, version {reply.version}"
    )
    yield Check(
        "coordinator",
        "ok" if online else "warning",
        text,
        "" if online else "start `fog-agent run --config FILE` on the machines",
    )
    if reply.unknown:  # warnings about jobs that nodes run but the coordinator does not know
        hint = (
            "admit their nodes if they wait for that, or restore a backup, or end these jobs: see `fogctl docs upgrade`"
        )
        yield Check("coordinator", "warning", "; ".join(reply.unknown), hint)
    if reply.open:  # the sections that the coordinator's configuration lacks, so that anybody is trusted
        consequences = {
            "nodes": "every node is admitted as it announces itself, and may run any task",
            "operators": "every operator may do everything",
        }
        message = (
            f"its configuration has no {' and no '.join(f'`{name}:`' for name in reply.open)}: "
            f"{'; '.join(consequences[name] for name in reply.open)}"
        )
        yield Check(
            "trust",
            "warning",
            message,
            "fine for a test on one machine; for a network see `fogctl docs coordinator` and `fogctl broker init`",
        )
    if reply.disk:  # what the coordinator cannot store
        yield Check(
            "disk",
            "failed",
            reply.disk,
            "the coordinator notices by itself when it can store again; see `fogctl docs coordinator`",
        )
    yield from compare_clocks(reply, time.time())
    for problem in reply.troubles:
        if problem != reply.disk:
            yield Check("journal" if problem.startswith("the journal's database") else "node", "warning", problem)
    if reply.jobs_active:
        yield from check_sources(client)
    yield from check_attention(client)


def check_attention(client: RequestClient) -> Iterator[Check]:
    """Turn what needs attention into warnings, which leave the exit code alone."""
    try:
        attention = client.ask(ReadAttention())
    except FogError as error:
        yield Check("attention", "skipped", str(error))
        return
    for item in attention.items:
        if item.kind not in CHECKED_IN_DETAIL:
            remedy = f"{item.next_step} Run `{item.command}`." if item.command else item.next_step
            yield Check(item.kind, "warning", attention_text(item, attention.now), remedy)


def check_sources(client: RequestClient) -> Iterator[Check]:
    """Check the cameras and sensors that feed served models, and the delivery of their events."""
    from foglearn.job_polling import brief_status

    try:
        jobs = client.ask(ListJobs(active=True)).jobs
        statuses = [brief_status(client, job.job) for job in jobs if job.serving is not None and job.serving.sources]
    except FogError as error:
        yield Check("sources", "skipped", str(error))
        return
    for status in statuses:
        if status.serving is not None and status.state != PAUSED:
            yield from _check_job_sources(status, status.serving)


def _check_job_sources(status: JobStatus, serving: ServingInfo) -> list[Check]:
    job = status.job
    see_status = f"see `fogctl job status {job}`"
    if not serving.nodes:
        return [Check("sources", "warning", f"{job}: no source is read; {status.line}", see_status)]
    checks = [Check("sources", "warning", f"{job}: {warning}") for warning in status.warnings]
    refusals = [(server.node, server.note) for server in serving.nodes if server.state == "refused"]
    checks += [Check("sources", "warning", f"{job}: {line}") for line in group_nodes_by_text(refusals)]
    # Nodes with the same problem share a line, as when the site's broker is down.
    nodes_by_problem = grouped(
        ((each.source, mask_paths_and_numbers(each.text), each.remedy), each) for each in source_findings(job, serving)
    )
    for first, *others in nodes_by_problem.values():
        likewise = f" (likewise on {format_list([other.node for other in others], 3)})" if others else ""
        checks.append(
            Check("sources", "warning", f"{job}: {first.source} on {first.node} {first.text}{likewise}", first.remedy)
        )
    if len(checks) > MAX_SOURCE_CHECKS:
        more = Check("sources", "warning", f"{job}: {len(checks) - MAX_SOURCE_CHECKS} more problems", see_status)
        return [*checks[:MAX_SOURCE_CHECKS], more]
    live = sum(len(server.sources) for server in serving.nodes)
    return checks or [Check("sources", "ok", f"{job}: {live} live; events: {describe_events(serving)}")]
