"""What `fogctl data record` and its neighbours print."""

from __future__ import annotations

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from fog_common.wire.api.recordings import NodeRecordings, RecordingReport
from fog_common.wire.data.recordings import RecordedDataset, RecordingState
from fogctl import app
from fogctl.session import Session
from fogctl.show.recordings import next_step_lines

RECORD = ["data", "record", "pump", "--as", "day", "--for", "1.5h"]


def dataset(*classes: str, state="complete", **keys) -> RecordedDataset:
    recordings = tuple(
        RecordingState(number=number, class_name=name, state=state, left_s=2.0, reason=keys.pop("reason", ""))
        for number, name in enumerate(classes or [""], 1)
    )
    keys = {"kind": "sensor", "usable": state == "complete", "quantities": ("x",)} | keys
    return RecordedDataset(name="day", source="pump", recordings=recordings, **keys)


def report(*datasets: RecordedDataset, **keys) -> RecordingReport:
    return RecordingReport(nodes=(NodeRecordings(node="pi-1", datasets=datasets, **keys),))


@pytest.fixture
def coordinator(monkeypatch) -> SimpleNamespace:
    """A client that gives the `replies` in order, on a clock that only sleeping advances."""
    client = SimpleNamespace(replies=[], requests=[], slept=[])
    client.ask = lambda request: client.requests.append(request) or client.replies.pop(0)
    client.now = lambda: sum(client.slept)
    monkeypatch.setattr(Session, "client", lambda *_: nullcontext(client))
    monkeypatch.setattr("fogctl.commands.recordings.time", SimpleNamespace(sleep=client.slept.append))
    return client


def test_no_training_is_suggested_that_the_budget_would_forbid():
    text = " ".join(next_step_lines(report(dataset("good", "bad", private=True))))
    assert "privacy budget of pump" in text and "fogctl train" not in text


def test_wait_outlasts_a_restart_of_the_node_and_prints_the_next_command(coordinator, capsys):
    running = report(dataset(state="recording"))
    coordinator.replies += [RecordingReport(pending=("pi-1",)), running, running, report(absent="offline")]
    coordinator.replies.append(report(dataset()))
    assert app.run([*RECORD, "--wait", "--on", "site=hall", "--on", "label.line=3"]) == 0
    first, repeated = coordinator.requests[:2]
    assert first == repeated and (first.duration_s, first.sites, first.labels) == (5400, ("hall",), {"line": "3"})
    assert capsys.readouterr().out.endswith("Next: `fogctl train day`\n")


@pytest.mark.parametrize(
    ("replies", "code", "text"),
    [
        ([report(refusal="not allowed")], 4, "pi-1: not allowed"),
        ([report(absent="offline")], 3, "pi-1: offline"),
        ([report(dataset(state="recording")), report(dataset(state="failed", reason="silent"))], 1, "pi-1: silent"),
    ],
)
def test_a_script_learns_that_nothing_was_recorded(coordinator, capsys, replies, code, text):
    coordinator.replies += replies
    assert app.run([*RECORD, "--wait"]) == code
    assert text in capsys.readouterr().err


@pytest.mark.parametrize(
    "option",
    [("--for", "24"), ("--for", "0s"), ("--for", "91d"), ("--as", "../x"), ("--class", ""), ("--on", "tier=x")],
)
def test_a_bad_option_is_named_before_anything_is_sent(coordinator, capsys, option):
    assert app.run([*RECORD, *option]) == 2
    assert option[0] in capsys.readouterr().err and not coordinator.requests


def test_without_a_terminal_deleting_needs_yes(coordinator):
    coordinator.replies.append(report(dataset()))
    assert app.run(["data", "rm", "day"]) == 4
    assert [request.command for request in coordinator.requests] == ["data.recordings"]


@pytest.mark.parametrize(
    ("counts", "is_short"),
    [
        ({"": 40}, True),
        ({"": 100}, False),
        ({"": None}, False),
        ({"good": 17, "bad": 17}, True),
        ({"good": 50, "bad": 50}, False),
    ],
)
def test_a_short_recording_of_photos_is_named(counts, is_short):
    recordings = tuple(
        RecordingState(number=number, class_name=name, state="complete", count=count)
        for number, (name, count) in enumerate(counts.items(), 1)
    )
    photos = RecordedDataset(name="day", source="belt", kind="camera", usable=True, recordings=recordings)
    assert any("record for longer" in line for line in next_step_lines(report(photos))) == is_short
