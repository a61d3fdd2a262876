"""What a soak run writes down as it goes. The verdict is made from these records alone, and all times are Unix times."""

from __future__ import annotations

import sys
import threading
import time
from pathlib import Path
from typing import Final, Literal

import msgspec
from msgspec import Struct

from fog_common.wire.api.alarms import Alarm, Verdict

RECORDS_FILE: Final = "records.jsonl"
STOP_FILE: Final = "stop"
"""A run ends early once its folder has this file."""
Source = Literal["camera", "sensor"]


class Phase(Struct, frozen=True, tag=True):
    """The inputs and faults have `started` or `stopped`, or the fleet has had its time to catch up and is `done`."""

    at: float
    name: Literal["started", "stopped", "done"]


class Input(Struct, frozen=True, tag=True):
    """Something that must become an event. `key` is a photo's file name, or the time at which a sensor's window ends."""

    at: float
    node: str
    source: Source
    key: str


class Event(Struct, frozen=True, tag=True):
    """An event that has reached the subscriber. `key` is that of its input."""

    at: float
    node: str
    source: Source
    key: str
    id: str


class Live(Struct, frozen=True, tag=True):
    """A source's status has changed to `live`. `at` is the time in that status."""

    at: float
    node: str
    source: Source


class Signal(Struct, frozen=True, tag=True):
    """An event of a machine in the hall. `at` is the time in it."""

    at: float
    machine: str
    node: str
    is_alarm: bool


class Watched(Struct, frozen=True, tag=True):
    """A machine's live status has come from another node than before, or late, or was still awaited at the end."""

    at: float
    machine: str
    is_takeover: bool
    after_s: float


class Answered(Struct, frozen=True, tag=True):
    """A verdict that the coordinator has confirmed."""

    at: float
    alarm: int
    verdict: Verdict


class Listed(Struct, frozen=True, tag=True):
    """An alarm of a model in the hall, as the coordinator has it at the end."""

    at: float
    alarm: Alarm


class Taught(Struct, frozen=True, tag=True):
    """A verdict in the version that is served at the end."""

    at: float
    alarm: int
    effect: str


class Fault(Struct, frozen=True, tag=True):
    """A fault, from its start until the process was started again or the link was back."""

    at: float
    until: float
    kind: str
    target: str
    stops_serving: bool
    """Whether it has ended the serving workers of the node `target`."""
    during_training: bool


class Job(Struct, frozen=True, tag=True):
    """A training job, when it was first seen and again when it had ended."""

    at: float
    job: str
    state: str
    rounds: int
    closed_rounds: tuple[int, ...] = ()
    partial_rounds: int = 0
    """How many rounds have closed without one of the nodes."""
    reason: str = ""


class Cycle(Struct, frozen=True, tag=True):
    """A cycle of the retraining loop that has ended."""

    at: float
    number: int
    phase: str
    outcome: str


class Sample(Struct, frozen=True, tag=True):
    """The sizes of one process, state folder or broker, by quantity."""

    at: float
    subject: str
    pid: int
    """The process whose end resets these sizes, or 0 if they outlive all processes."""
    is_quiet: bool
    """No job was training, no fault was recent, and the node that is never killed had all machines of the hall."""
    values: dict[str, float]


class Problem(Struct, frozen=True, tag=True):
    """Something that fails the run by itself, such as a daemon that has exited without being killed."""

    at: float
    text: str


Record = (
    Phase
    | Input
    | Event
    | Live
    | Signal
    | Watched
    | Answered
    | Listed
    | Taught
    | Fault
    | Job
    | Cycle
    | Sample
    | Problem
)


class Recorder:
    """Appends records to the run's file, and shows the rare ones as progress. Any thread may use it."""

    def __init__(self, folder: Path) -> None:
        self._file = (folder / RECORDS_FILE).open("ab", buffering=0)
        self._lock = threading.Lock()

    def add(self, record: Record) -> None:
        with self._lock:
            self._file.write(msgspec.json.encode(record) + b"\n")
        if isinstance(record, Phase | Answered | Fault | Job | Cycle | Problem):
            log(repr(record))


def log(text: str) -> None:
    sys.stderr.write(f"{time.strftime('%H:%M:%S')} {text}\n")


def read_records(folder: Path) -> list[Record]:
    """Return the records of a run, which may still be writing its last line."""
    complete_lines, _, _ = (folder / RECORDS_FILE).read_bytes().rpartition(b"\n")
    return msgspec.json.Decoder(Record).decode_lines(complete_lines)
