"""`fogctl alarms` lists the fleet's alarms, takes the answers to them, and sets how readily a machine alarms."""

from __future__ import annotations

import contextlib
from collections import Counter
from pathlib import Path
from typing import Annotated, Final

import typer

from fog_common.errors import ConfigError, FogError, explain_os_error
from fog_common.wire.api.alarms import MAX_LISTED_ALARMS, MAX_SILENCE_S, MODEL_KINDS, AlarmList, Verdict
from fog_common.wire.api.requests import (
    AcknowledgeAlarms,
    CloseAlarms,
    ListAlarms,
    ListMachines,
    ReleaseAlarms,
    ReopenAlarms,
    SilenceAlarms,
)
from fog_common.wire.data.evidence import Evidence
from fog_common.wire.text import format_list
from fogctl.durations import parse_duration_s
from fogctl.selection import parse_learning_s
from fogctl.session import Session, argument, command, option, switch
from fogctl.show.alarm_records import alarm_details, alarm_lines, effect_lines, machine_lines, silence_lines
from foglearn.alarms import Alarms, with_effects, with_signatures
from foglearn.client import Client

app = typer.Typer(
    help="List, explain and answer the alarms of the machines. Without a command, it lists the open ones."
)

EFFECT_WAIT_S: Final = 15.0
NO_MACHINES = "No machine is watched; `fogctl watch SOURCE` begins to."
Number = Annotated[int, typer.Argument(metavar="NUMBER", min=1, max=2**53, help="An alarm that `fogctl alarms` lists.")]
Numbers = Annotated[
    list[int], typer.Argument(metavar="NUMBER...", min=1, max=2**53, help="Alarms that `fogctl alarms` lists.")
]
MachineName = Annotated[
    str, typer.Argument(metavar="MACHINE", help="Such as hall/pump-2, or a part of that name that fits no other.")
]
Note = Annotated[str, typer.Option("--note", metavar="TEXT", help="A remark for your colleagues.")]


@command(app, "list")
def list_alarms(
    session: Session,
    machine: MachineName = "",
    everything: bool = switch("Also list the alarms that are no longer open.", flag="--all"),
    limit: int = option(50, "The most alarms to list.", min=1, max=MAX_LISTED_ALARMS),
) -> None:
    """List the open alarms, the newest first."""
    with session.client() as client:
        reply = client.ask(ListAlarms("all" if everything else "open", machine, limit))
        watched = client.ask(ListMachines())
    lines = alarm_lines(reply.alarms, reply.now) or ["No alarm is recorded." if everything else "No alarm is open."]
    if hidden := reply.total - len(reply.alarms):
        lines.append(f"and {hidden} older; name a machine, or raise --limit")
    lines += effect_lines([each for each in reply.alarms if each.effect in ("conflict", "untested")])
    counts = ", ".join(f"{count} {state}" for state, count in Counter(each.state for each in watched.machines).items())
    lines += ["", f"Machines: {counts} (`fogctl alarms machines`)" if counts else NO_MACHINES]
    session.out.result(reply, [*lines, *silence_lines(watched.silences, watched.now)])


@command(app, "show")
def show(
    session: Session,
    number: Number,
    out: Path | None = option(None, "Write its photos there.", "FOLDER"),
) -> None:
    """Show why an alarm came, with the readings before and during it, or its photos."""
    with session.client() as client:
        alarms = Alarms(client)
        alarm = alarms.show(number)
        needs_verdict = alarm.kind in MODEL_KINDS or alarm.is_drift
        evidence = alarms.evidence(number) if needs_verdict and not alarm.is_drift else Evidence()
    lines = alarm_details(alarm, evidence)
    if out is not None:
        lines += _write_photos(evidence, out.expanduser(), number) or ["It has no photos to write."]
    elif evidence.photos:
        lines.append("`fogctl ui` shows its photos, and --out FOLDER writes them.")
    if needs_verdict and not alarm.verdict and (alarm.open or alarm.provisional):
        lines += ["", f"Next: `fogctl alarms close {number}` with --normal, --fault NAME or --expected"]
    elif alarm.open and not needs_verdict:
        lines += ["", "It ends when that is mended. For a machine that is gone for good, run `fogctl alarms forget`."]
    if alarm.stands and not alarm.released_by and alarm.effect != "learned":
        until = f"It stands until the machine is back, it is learned as normal, or you run `fogctl alarms release {number}`."
        lines += ["", until]
    session.out.result({"alarm": alarm, "evidence": evidence}, lines)


@command(app, "ack")
def acknowledge(session: Session, numbers: Numbers) -> None:
    """Acknowledge alarms, so that others know that you have seen them. They stay open."""
    reply = session.ask(AcknowledgeAlarms(tuple(numbers)))
    session.out.result(reply, alarm_lines(reply.alarms, reply.now))


@command(app, "close")
def close(
    session: Session,
    numbers: Numbers,
    normal: bool = switch("Nothing was wrong, and the model is to learn that."),
    fault: str | None = option(None, "It was this fault, such as clog. Later versions must catch it.", "NAME"),
    expected: bool = switch("It was planned, such as a stop for service. Nothing is learned."),
    force: bool = switch("Go on without the machine's tests that are gone or out of reach."),
    note: Note = "",
) -> None:
    """Close alarms with a verdict, and show what the model makes of it. Closing one again corrects its verdict."""
    if normal + expected + (fault is not None) != 1:
        raise ConfigError("give one verdict: --normal, --fault NAME or --expected")
    verdict: Verdict = "normal" if normal else "expected" if expected else "fault"
    with session.client() as client:
        request = CloseAlarms(tuple(numbers), verdict, fault or "", note, force)
        _show_effects(session, client, client.ask(with_signatures(client, request)))


@command(app, "reopen")
def reopen(session: Session, numbers: Numbers) -> None:
    """Take verdicts back, with what the model has learned from them."""
    with session.client() as client:
        _show_effects(session, client, client.ask(with_signatures(client, ReopenAlarms(tuple(numbers)))))


@command(app, "release")
def release(session: Session, numbers: Numbers, note: Note = "") -> None:
    """End slow or standing alarms without teaching them, as after a repair. That also changes the machine's events."""
    reply = session.ask(ReleaseAlarms(tuple(numbers), note))
    session.out.result(reply, alarm_lines(reply.alarms, reply.now))


@command(app, "relearn")
def relearn(
    session: Session,
    machine: MachineName,
    duration: str | None = option(None, "How long, such as 2d (default: as in its watch).", "TIME", flag="--for"),
) -> None:
    """Learn a machine anew, as after a repair. That drops what verdicts have taught it."""
    seconds = parse_learning_s(duration, "--for")
    with session.client() as client:
        changed = Alarms(client).relearn(machine, seconds=seconds)
    session.out.result({"machines": changed}, machine_lines(changed))


@command(app, "silence")
def silence(
    session: Session,
    machine: MachineName = "",
    site: str = option("", "Silence a whole site instead.", "SITE"),
    duration: str = option("", "How long, such as 30m, 2h or 7d.", "TIME", flag="--for"),
    end: bool = switch("End the silence now."),
    note: Note = "",
) -> None:
    """Send no messages about a machine or a site for a time. Its alarms are still recorded, and its events go on."""
    if end == bool(duration):
        raise ConfigError("give either --for TIME, such as 2h, or --end")
    duration_s = 0.0 if end else parse_duration_s(duration, max_s=MAX_SILENCE_S)
    reply = session.ask(SilenceAlarms(duration_s, machine, site, note))
    session.out.result(reply, silence_lines(reply.silences, reply.now) or ["Nothing is silenced."])


@command(app, "machines")
def machines(session: Session, machine: MachineName = "") -> None:
    """Show the state, score and settings of each machine."""
    reply = session.ask(ListMachines(machine))
    lines = machine_lines(reply.machines) if reply.machines else [NO_MACHINES]
    session.out.result(reply, [*lines, *silence_lines(reply.silences, reply.now)])


@command(app, "set")
def set_sensitivity(
    session: Session,
    machine: MachineName,
    threshold: float | None = option(
        None, "A multiple of the learned threshold. 2 alarms less readily.", "FACTOR", min=0.01, max=1e6
    ),
    hold: float | None = option(None, "How long an alarm must last to count.", "SECONDS", min=0, max=86_400),
    reset: bool = switch("Return to the learned threshold and the job's hold time."),
) -> None:
    """Change a machine's threshold or hold time while it is watched."""
    with session.client() as client:
        changed = Alarms(client).set(machine, threshold=threshold, hold=hold, reset=reset)
    session.out.result({"machines": changed}, machine_lines(changed))


@command(app, "forget")
def forget(
    session: Session,
    machine: str = argument("MACHINE", "A name, or a pattern such as 'stray-*' for all that are not watched."),
) -> None:
    """Drop a machine that is gone for good, with its status and its entities in Home Assistant. Its past alarms stay."""
    with session.client() as client:
        names = Alarms(client).forget(machine)
    until = "is forgotten until it sends" if len(names) == 1 else "are forgotten until they send"
    session.out.result({"machine": machine, "forgotten": names}, [f"{format_list(names)} {until} again."])


@command(app, "erase")
def erase(session: Session, number: Number) -> None:
    """Erase the readings or photos of an alarm on its node. Its record stays."""
    with session.client() as client:
        alarms = Alarms(client)
        was_test = alarms.show(number).verdict == "fault"
        alarms.erase_evidence(number)
    loss = " Nothing checks any more that later versions of the model still catch this fault." if was_test else ""
    session.out.result({"alarm": number}, [f"The evidence of alarm {number} is erased.{loss}"])


@command(app, "test")
def try_addresses(session: Session) -> None:
    """Send a test message to each address under `notify` in the coordinator's configuration."""
    with session.client() as client:
        deliveries = Alarms(client).test()
    lines = [f"address {each.address}: {each.problem or each.state}" for each in deliveries]
    if any(each.state != "sent" for each in deliveries):
        raise FogError(f"not every address has taken the message: {'; '.join(lines)}")
    session.out.result({"deliveries": deliveries}, lines)


def _show_effects(session: Session, client: Client, reply: AlarmList) -> None:
    if any(each.effect == "pending" for each in reply.alarms):
        with contextlib.suppress(KeyboardInterrupt):
            session.out.note("stored; waiting a few seconds for what comes of it")
            reply = with_effects(client, reply, EFFECT_WAIT_S)
    lines = [*alarm_lines(reply.alarms, reply.now), *effect_lines(reply.alarms)]
    if pending := [each.number for each in reply.alarms if each.effect == "pending"]:
        lines.append(f"That goes on by itself, and `fogctl alarms show {pending[0]}` says what has come of it.")
    session.out.result(reply, lines)


def _write_photos(evidence: Evidence, folder: Path, number: int) -> list[str]:
    lines = []
    for index, photo in enumerate(evidence.photos, 1):
        file = folder / f"alarm-{number}-{index}.jpg"
        with explain_os_error(f"--out: {file} cannot be written"):
            folder.mkdir(parents=True, exist_ok=True)
            file.write_bytes(photo.jpeg)
        lines.append(f"wrote {file}{f' ({photo.caption})' if photo.caption else ''}")
    return lines
