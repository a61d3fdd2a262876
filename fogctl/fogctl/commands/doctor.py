"""`fogctl doctor`: check this machine, the broker, its access rules and the coordinator, and suggest repairs."""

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
from fog_common.wire.api.requests import Ping
from fog_common.wire.clocks import utc
from fog_common.wire.control.fragments import dropping
from fogctl.clocks import compared
from fogctl.session import Session

if TYPE_CHECKING:
    from foglearn.client import Client
    from foglearn.settings import Settings

MARKS: Final = {"ok": "ok  ", "warning": "warn", "failed": "FAIL", "skipped": "-   "}
LONGEST: Final = 256 * 1024
"""Bytes of the longest message that workers send."""
SHORTEST: Final = 4096
ENVELOPE: Final = 128
"""Most that an echo adds to its filler, in bytes."""
NODE_S: Final = 3.0
"""Seconds that each node of a cluster gets to answer."""
SILENCE_S: Final = 0.5
"""Seconds after our own message within which a forged or an overtaken one is noticed."""


@dataclass(frozen=True, slots=True)
class Check:
    """One finding. state: ok, warning (works, with a limit), failed, skipped. do: a repair, '' if none is needed."""

    name: str
    state: str
    found: str
    do: str = ""
    exit_code: int = 1
    """Exit code of fogctl, if this is the first failure."""


class Unwell(FogError):
    """Some checks failed."""

    def __init__(self, checks: list[Check]) -> None:
        bad = [check for check in checks if check.state == "failed"]
        super().__init__(f"{len(bad)} of {len(checks)} checks failed: {', '.join(check.name for check in bad)}")
        self.exit_code = bad[0].exit_code
        self.details = {"checks": [asdict(check) for check in checks]}


def doctor(session: Session) -> None:
    """Check this machine, the broker, its access rules and the coordinator, and suggest fixes."""
    checks = [*machine(), *fleet(session)]
    lines = []
    for check in checks:
        lines += [f"{MARKS[check.state]}  {check.name}: {check.found}", *([f"      {check.do}"] if check.do else [])]
    failed = any(check.state == "failed" for check in checks)
    if not (failed and session.out.json):
        session.out.result({"checks": [asdict(check) for check in checks]}, lines)
    if failed:
        raise Unwell(checks)


def machine() -> Iterator[Check]:
    """Checks without a network."""
    from importlib.metadata import PackageNotFoundError, version

    bits = 64 if sys.maxsize > 2**32 else 32
    python = f"{'.'.join(map(str, sys.version_info[:3]))}, {bits} bit"
    fine = sys.version_info >= (3, 11) and bits == 64
    yield Check("python", "ok" if fine else "failed", python, "" if fine else "install a 64-bit Python 3.11 or newer")
    found, missing = [], []
    for name in ("foglearn", "paho-mqtt", "msgspec", "pyyaml", "blake3"):
        try:
            found.append(f"{name} {version(name)}")
        except PackageNotFoundError:
            missing.append(name)
    yield Check("packages", "failed" if missing else "ok", ", ".join(found), f"pip install {' '.join(missing)}" if missing else "")
    if find_spec("torch") is None:
        yield Check(
            "torch",
            "warning",
            "not installed: no training on this machine",
            "only agents need it; install the package foglearn-agent-torch, or torch from PyTorch's CPU index (see `fogctl docs install`)",
        )
    else:
        yield Check("torch", "ok", version("torch"))
    path = shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin:/usr/local/sbin:/sbin")
    yield Check(
        "mosquitto",
        "ok" if path else "warning",
        path or "not on PATH",
        "" if path else "only the broker's machine needs it: apt install mosquitto; `fogctl demo` does without",
    )


def fleet(session: Session) -> Iterator[Check]:
    """Checks of the broker and the coordinator."""
    settings = session.settings()
    yield from _protection(settings)
    try:
        with session.client() as client:
            anonymous = not (settings.broker.username or settings.broker.tls_cert)
            yield Check("broker", "ok", f"{client.where}, as {'an anonymous user' if anonymous else settings.user}")
            yield from _cluster(settings, client.timeout_s)
            yield from _messages(client, anonymous)
            yield from _coordinator(client)
    except Refused as error:
        yield Check("broker", "failed", str(error), "use the files that `fogctl broker init` made (its fogctl-*.yaml)", error.exit_code)
    except Unreachable as error:
        yield Check(
            "broker", "failed", str(error), "start it, or name it with --broker HOST:PORT; for a network: `fogctl broker init`", error.exit_code
        )
    except FogError as error:
        yield Check("broker", "failed", str(error), "", error.exit_code)


def _cluster(settings: Settings, timeout_s: float) -> Iterator[Check]:
    """Check each node of `broker.hosts` by itself."""
    from foglearn.client import Client

    for endpoint in settings.broker.endpoints if settings.broker.hosts else ():
        try:
            with Client(replace(settings, broker=endpoint), min(timeout_s, NODE_S)):
                yield Check("broker node", "ok", endpoint.where)
        except FogError as error:
            yield Check(
                "broker node", "warning", str(error).partition("; is it")[0], "clients use the other nodes; a cluster needs more than half of them"
            )


def _protection(settings: Settings) -> Iterator[Check]:
    """Checks of the operator's certificates, and of `insecure`."""
    from fog_common.identity.certificate_check import checked_certificates

    try:
        if line := checked_certificates(settings.user, settings.broker, settings.identity):
            yield Check("certificate", "ok", line)
    except FogError as error:
        yield Check("certificate", "failed", str(error), "", error.exit_code)
    if settings.broker.insecure:
        found = "unsealed files and answers are accepted" if settings.broker.has_tls else "the network can read passwords and messages"
        yield Check("plain text", "warning", f"`insecure: true`: {found}", "`fogctl docs upgrade` explains how to move a fleet to TLS")


def _messages(client: Client, anonymous: bool) -> Iterator[Check]:
    """Checks of the round trip to our own inbox, and of the access list: the broker must drop a message in another's name."""
    if client.denied:
        yield Check(
            "inbox", "failed", f"the broker refuses user {client.user!r} the subscription {', '.join(client.denied)}", "correct its access list", 4
        )
        return
    began = time.monotonic()
    own = client.echo("own")
    took = client.hear({own}, until={own}, at_most_s=client.timeout_s)
    if own not in took:
        yield Check(
            "round trip",
            "failed",
            "a message to our own inbox did not come back",
            f"let user {client.user!r} write as itself and read its inbox: see the acl of `fogctl broker init`",
        )
        return
    yield Check("round trip", "ok", f"{(took[own] - began) * 1000:.1f} ms")
    length = _length(client)  # first, because a forgery may cost the connection
    forged = client.echo("forged", sender="doctor-forged")
    if client.hear({forged}, until={forged}, at_most_s=took[own] - began + SILENCE_S):
        open_door = "anybody may send in anybody's name" if anonymous else "a message in another's name was delivered"
        yield Check(
            "access list",
            "warning" if anonymous else "failed",
            open_door,
            "fine for a test on one machine; for a network use the files of `fogctl broker init`",
        )
    else:
        yield Check("access list", "ok", "a message in another's name was dropped")
    yield length


def _length(client: Client) -> Check:
    """Check that the broker passes on messages as long as the pieces of a tensor; one that it drops is overtaken by a short one."""
    size = LONGEST
    while size >= SHORTEST:
        try:
            long = client.echo("long", filler=size - ENVELOPE)
        except TooLarge as error:
            return Check("message size", "ok", f"up to {error.limit_bytes} B, as the broker announces")
        behind = client.echo("short")
        came = client.hear({long, behind}, until={behind}, at_most_s=client.timeout_s)
        if long in came or client.hear({long}, until={long}, at_most_s=SILENCE_S):  # some brokers keep no order
            return Check("message size", "ok", f"{size // 1024} KiB pass") if size == LONGEST else Check("message size", "warning", dropping(size))
        size //= 2
    return Check("message size", "failed", f"the broker drops messages of {size * 2} B", "raise its limit (message_size_limit in mosquitto.conf)")


def _coordinator(client: Client) -> Iterator[Check]:
    try:
        body = client.ask(Ping())
    except FogError as error:
        start = f"start `fog-coordinator run` with this broker and fleet {client.settings.fleet!r}; if it runs, see its log and check its clock"
        hint = f"for comparison, this machine's clock says {utc(time.time())}" if isinstance(error, Refused) and "clock" in str(error) else start
        found = f"does not answer within {client.timeout_s:g} s" if isinstance(error, Unreachable) else str(error)
        yield Check("coordinator", "failed", found, hint, error.exit_code)
        return
    if body.denied:
        text = f"answers, but the broker refuses it the subscription {', '.join(body.denied)}"
        yield Check("coordinator", "failed", text, "correct its access list", 4)
        return
    online = body.nodes_online
    text = (
        f"answers, {online} of {body.nodes} nodes online, {body.jobs_active} active job{'' if body.jobs_active == 1 else 's'}, version {body.version}"
    )
    yield Check("coordinator", "ok" if online else "warning", text, "" if online else "start `fog-agent run --config FILE` on the machines")
    if body.unknown:
        hint = "restore its state from a backup, or end these jobs: see `fogctl docs upgrade`"
        yield Check("coordinator", "warning", "; ".join(body.unknown), hint)
    if body.open:
        lacks = {"nodes": "every node is admitted as it announces itself, and may run any task", "operators": "every operator may do everything"}
        found = f"its configuration has no {' and no '.join(f'`{name}:`' for name in body.open)}: {'; '.join(lacks[name] for name in body.open)}"
        yield Check("trust", "warning", found, "fine for a test on one machine; for a network see `fogctl docs coordinator` and `fogctl broker init`")
    if body.disk:
        yield Check("disk", "failed", body.disk, "the coordinator notices by itself when it can store again; see `fogctl docs coordinator`")
    yield from (Check("clocks", *finding) for finding in compared(body, time.time()))
    yield from (Check("node", "warning", trouble) for trouble in body.troubles if trouble != body.disk)
