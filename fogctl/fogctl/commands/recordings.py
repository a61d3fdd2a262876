"""`fogctl data record`, `recordings`, `stop` and `rm` turn the nodes' cameras and sensors into data sets."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer
from msgspec.structs import replace

from fog_common.errors import ConfigError, FogError, Refused, Unreachable
from fog_common.ids import validate_id
from fog_common.wire.api.recordings import RecordingReport
from fog_common.wire.api.requests import ChangeRecording, ReadRecordings
from fog_common.wire.data.recordings import ENDS_EARLY, MAX_DURATION_S, class_name_problem
from fog_common.wire.text import format_list
from fogctl.durations import parse_duration_s
from fogctl.selection import parse_node_selector
from fogctl.session import Session, argument, option, switch
from fogctl.show import recordings as show
from foglearn.job_polling import ask_recorders
from foglearn.long_work import long_work

if TYPE_CHECKING:
    from foglearn.client import Client

MAX_WAIT_POLL_S: Final = 30.0
MAX_UNCHECKED_S: Final = 6 * 3600
MEASURING_S: Final = 10
"""A longer recording of a sensor is followed for so long, by when its node knows whether the room will last."""

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the recorded data set.")]
OnOption = Annotated[
    list[str] | None,
    typer.Option(
        "--on",
        metavar="KEY=VALUE",
        help="Only these nodes: tier=edge, site=hall-2 or label.line=3. "
        "If repeated, all conditions must hold (default: all nodes).",
    ),
]
WaitOption = Annotated[
    bool, typer.Option("--wait", help="Return when the recordings have ended. Ctrl-C leaves them running.")
]


def record(
    session: Session,
    source: str = argument("SOURCE", "A camera or sensor under `sources` in the agents' configuration."),
    name: str = option(..., "Name of the data set on each node.", "NAME", flag="--as"),
    duration: str = option(..., "How long, such as 90s, 10m, 24h or 7d.", "TIME", flag="--for"),
    class_name: str | None = option(
        None,
        "The class of all that is recorded, such as good. Record each class with the same --as.",
        "NAME",
        flag="--class",
    ),
    on: OnOption = None,
    wait: WaitOption = False,
) -> None:
    """Record a camera or a sensor into a data set, on each node that has it. The data stays on the node.

    A named machine is recorded on only one node. The node's policy must allow it. See `fogctl docs record`.
    """
    if class_name is not None and (problem := class_name_problem(class_name)):
        raise ConfigError(f"--class: {problem}")
    request = ChangeRecording(
        token=_new_token(),
        action="start",
        name=validate_id(name, "--as: the name"),
        source=validate_id(source, "the source"),
        class_name=class_name or "",
        duration_s=parse_duration_s(duration, max_s=MAX_DURATION_S),
        **_selection(on),
    )
    with session.client() as client:
        report = ask_recorders(client, request)
        if on and report.skipped:
            session.out.note(f"not on {format_list(report.skipped)}: no source {source}")
        _raise_unless_all_did_it(report, "recording has started")
        if not wait and request.duration_s > MAX_UNCHECKED_S:
            report = _report_after_measuring(session, client, name, report)
        if wait:
            nodes = tuple(node.node for node in report.nodes)
            session.out.note(f"recording {source} as {name} on {format_list(nodes)}")
            report = replace(_wait(session, client, ReadRecordings("", name, nodes)), skipped=report.skipped)
            _raise_if_empty(report)
    _print(session, report, with_next_step=True)


def list_recordings(
    session: Session,
    name: str | None = argument("[NAME]", "Show only this data set, and what to do next.", default=None),
    on: OnOption = None,
    wait: WaitOption = False,
) -> None:
    """Show each recording's state, size and time left, and why it has ended."""
    request = ReadRecordings(_new_token(), validate_id(name, "the name") if name else "", **_selection(on))
    with session.client() as client:
        report = _wait(session, client, request) if wait else ask_recorders(client, request)
    if wait and name:
        _raise_if_empty(report)
    _print(session, report, with_next_step=bool(name))


def stop(session: Session, name: NameArgument, on: OnOption = None) -> None:
    """End a recording early. What it has recorded becomes part of the data set."""
    request = ChangeRecording(_new_token(), "stop", validate_id(name, "the name"), **_selection(on))
    with session.client() as client:
        report = ask_recorders(client, request)
    _raise_unless_all_did_it(report, "it has stopped")
    _print(session, report, with_next_step=True)


def delete(
    session: Session,
    name: NameArgument,
    number: int | None = option(None, "Delete only the recording with this number in `fogctl data recordings`.", min=1),
    on: OnOption = None,
    yes: bool = switch("Do not ask. Without a terminal, this option is needed."),
) -> None:
    """Delete a recorded data set from the nodes, or one recording of it. Other data sets cannot be deleted."""
    selection = _selection(on)
    request = ChangeRecording(_new_token(), "delete", validate_id(name, "the name"), number=number or 0, **selection)
    subject = f"recording {number} of {name}" if number else name
    with session.client() as client:
        if not yes:
            found = ask_recorders(client, ReadRecordings(_new_token(), name, **selection))
            nodes = format_list([node.node for node in found.nodes])
            if not session.out.can_ask:
                raise Refused(f"this deletes {subject} from {nodes} for good; add --yes")
            typer.confirm(f"Delete {subject} from {nodes} for good?", abort=True, err=True)
        report = ask_recorders(client, request)
    _raise_unless_all_did_it(report, "it is deleted")
    session.out.result(report, [f"deleted {subject} from {format_list([node.node for node in report.nodes])}"])


def _report_after_measuring(session: Session, client: Client, name: str, report: RecordingReport) -> RecordingReport:
    if not any(dataset.kind == "sensor" for node in report.nodes for dataset in node.datasets):
        return report
    session.out.note("recording; measuring for a few seconds whether it will fit on the disk")
    nodes = tuple(node.node for node in report.nodes)
    for _ in range(2 * MEASURING_S):
        time.sleep(1)
        report = replace(ask_recorders(client, ReadRecordings(_new_token(), name, nodes)), skipped=report.skipped)
        latest = [one for node in report.nodes for each in node.datasets for one in each.recordings[-1:]]
        if all(one.duration_s - one.left_s >= MEASURING_S for one in latest):
            break
    return report


def _wait(session: Session, client: Client, request: ReadRecordings) -> RecordingReport:
    """Ask until no recording is under way. That outlasts a node's power cut, but not the time that it had left."""
    ends_at: dict[str, float] = {}
    noted: set[tuple[str, str]] = set()
    started_at = client.now()
    with long_work("recording", "seconds") as report_progress:
        while True:
            report = ask_recorders(client, replace(request, token=_new_token()))
            now = client.now()
            for node in report.nodes:
                if node.absent:
                    continue
                ends_at.pop(node.node, None)
                for dataset in node.datasets:
                    for recording in dataset.recordings:
                        if recording.state in ("recording", "waiting"):
                            ends_at[node.node] = max(ends_at.get(node.node, now), now + recording.left_s)
                            # The estimate of an early end keeps changing.
                            kind = ENDS_EARLY if recording.reason.startswith(ENDS_EARLY) else recording.reason
                            if kind and (node.node, kind) not in noted:
                                noted.add((node.node, kind))
                                session.out.note(f"{node.node}: {recording.reason}")
            absent = {node.node for node in report.nodes if node.absent}
            left_s = [end - now for node, end in ends_at.items() if node not in absent or end > now]
            if not left_s:
                return report
            report_progress(now - started_at, now - started_at + max(left_s))
            time.sleep(min(MAX_WAIT_POLL_S, max(0.5, min(left_s) / 2)))


def _raise_unless_all_did_it(report: RecordingReport, outcome: str) -> None:
    """Raise an error that names each node that has refused or not answered, and those on which the change was made."""
    failures = show.failure_lines(report)
    if not failures:
        return
    if others := [node.node for node in report.nodes if not (node.refusal or node.absent)]:
        failures.append(f"{outcome} on {format_list(others)}; use --node to try the others again")
    error_type = Refused if any(node.refusal for node in report.nodes) else Unreachable
    raise error_type("; ".join(failures))


def _raise_if_empty(report: RecordingReport) -> None:
    """Raise an error if a node's latest recording is empty, or if it is unknown how it has ended."""
    if failures := show.failure_lines(report):
        raise Unreachable(f"{'; '.join(failures)}; see `fogctl data recordings` later")
    latest = [(node.node, dataset.recordings[-1:]) for node in report.nodes for dataset in node.datasets]
    reasons = [f"{node}: {one.reason}" for node, recordings in latest for one in recordings if one.state == "failed"]
    if reasons:
        raise FogError(f"nothing was recorded on {'; '.join(reasons)}")


def _print(session: Session, report: RecordingReport, with_next_step: bool) -> None:
    session.out.result(report, show.recording_lines(report))
    if with_next_step and not session.out.json:
        session.out.result(report, show.next_step_lines(report), wrap=False)


def _selection(selectors: Sequence[str] | None) -> dict[str, Any]:
    """Return the fields of a request that select the nodes of `--on`."""
    select = parse_node_selector(selectors or ())
    return {
        "nodes": tuple(select.names),
        "tiers": tuple(select.tier),
        "sites": tuple(select.site),
        "labels": select.labels or {},
    }


def _new_token() -> str:
    return secrets.token_hex(12)
