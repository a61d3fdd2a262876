"""`fogctl watch` has the coordinator record a source, train on it, serve the model and go on learning."""

from __future__ import annotations

from typing import Final

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.wire.api.alarms import WatchStatus
from fog_common.wire.api.requests import ListWatches, StopWatch
from fogctl.selection import parse_learning_s, parse_node_selector
from fogctl.session import Session, argument, option, switch

FOLLOW_S: Final = 180.0
"""A slow sensor needs hours for its first model, and nobody should wait for that."""


def watch(
    session: Session,
    source: str = argument(
        "SOURCE", "A sensor or camera under `sources` in agent.yaml. Without one, list the watches.", default=""
    ),
    name: str = option("", "Name of the model (default: SOURCE).", "NAME"),
    learn: str | None = option(None, "How long each machine is learned, such as 10m or 2d (default: 7d).", "TIME"),
    on: list[str] | None = option(
        None,
        "Only these nodes: tier=edge, site=hall-2 or label.line=3 (default: all that have the source, now or later).",
        "KEY=VALUE",
    ),
    events: str = option("", "Publish events on this broker, by its name under `brokers` in agent.yaml.", "BROKER"),
    hold: float | None = option(
        None,
        "How long an anomaly must last (default: 2, and none for a folder or for parts).",
        "SECONDS",
        min=0,
        max=86_400,
    ),
    notify_provisional: bool = switch("Send messages also while a machine is still learning."),
    sets: list[str] | None = option(
        None, "A key of the training job, as in data.windows.length=20. Repeatable.", "KEY=VALUE", flag="--set"
    ),
    stop: bool = switch("Stop watching. The model and the alarms stay."),
    no_wait: bool = switch("Do not wait for the first model."),
) -> None:
    """Learn what is normal for the machines of a sensor or a camera, and raise alarms.

    The coordinator records, trains and serves, and the model goes on learning from your verdicts on its alarms. The
    command waits up to three minutes for the first model. See `fogctl docs watch`.
    """
    has_settings = any((learn, on, events, hold is not None, notify_provisional, sets))
    if not source and (has_settings or name or stop):
        raise ConfigError("name the source, as in `fogctl watch pump`; `fogctl watch` alone lists the watches")
    if stop and has_settings:
        raise ConfigError("--stop ends the whole watch on all of its nodes; leave out the other options")
    if not source:
        _list_watches(session)
        return
    if stop:
        status = session.ask(StopWatch(name or source))
        session.out.result(status, _watch_lines(status))
        return

    from foglearn.watching import follow_watch, is_served, require_served, watch_request

    learning_s = parse_learning_s(learn, "--learn")
    with session.client() as client:
        request = watch_request(
            client,
            source,
            name=name,
            learning_s=learning_s,
            events=events,
            hold_s=hold,
            nodes=parse_node_selector(on or ()),
            changes=dict(config.parse_assignment(text, "--set") for text in sets or ()),
            notify_provisional=notify_provisional,
            log=session.out.note,
        )
        status = client.ask(request)
        if not (no_wait or is_served(status)):
            client.on_silence = session.out.note
            try:
                session.out.note(
                    "waiting for the first model; the watch goes on if you press Ctrl-C or close the terminal"
                )
                status = follow_watch(client, status, FOLLOW_S, session.out.note)
            except KeyboardInterrupt:
                raise KeyboardInterrupt(
                    f"the watch goes on; `fogctl watch` shows it, and `fogctl watch {status.model} --stop` ends it"
                ) from None
            if status.problems or status.state == "stopped":
                require_served(status)
    lines = [*_watch_lines(status), ""]
    if status.state == "learning":
        lines.append(
            "While it learns, everything counts as normal unless you close its alarm with --fault or --expected."
        )
    if is_served(status):
        lines.append("Next: `fogctl alarms` lists its alarms, and takes your verdicts.")
    else:
        lines.append("No model answers yet, and the watch goes on by itself. Next: `fogctl watch` shows how far it is.")
    session.out.result(status, lines)


def _list_watches(session: Session) -> None:
    reply = session.ask(ListWatches())
    lines = [line for each in reply.watches for line in _watch_lines(each)]
    session.out.result(reply, lines or ["There is no watch; `fogctl watch SOURCE` begins one."])


def _watch_lines(status: WatchStatus) -> list[str]:
    source = "" if status.source == status.model else f" (source {status.source})"
    remarks = (*status.notes, *(f"problem: {text}" for text in status.problems))
    return [f"{status.model}{source}: {status.line}", *(f"  {text}" for text in remarks)]
