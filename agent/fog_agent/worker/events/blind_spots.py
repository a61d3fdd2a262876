"""Adds to a source's health what it cannot know itself: that it sees nothing, or that machines have not come back."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import asdict, replace

from fog_agent.shared.state_files import encode_state, read_state
from fog_agent.sources.base import MAX_UNUSABLE_PHOTOS, Example, MachineHealth, SensorHealth
from fog_agent.sources.blank_pictures import MIN_BLIND_S
from fog_common.system.durable_files import write_durably
from fog_common.wire.serving.sources import MAX_MACHINES, MAX_PROBLEM_CHARS, SourceHealth
from fog_common.wire.text import format_list, printable

_NOT_BACK: Final = MachineHealth("connecting", "no reading has come since the model started again; check the sensor")


class BlindRun:
    """Counts the photos or frames in a row that show nothing."""

    def __init__(self, is_video: bool) -> None:
        self._min_s = MIN_BLIND_S if is_video else 0.0
        self._length = 0
        self._since = 0.0
        self._blank_count = 0
        self._last_blank = ""
        self._problem = ""

    def follow(self, example: Example) -> None:
        if not example.problem:
            self._length, self._problem = 0, ""
            return
        self._since = self._since if self._length else example.arrived_at
        self._length += 1
        if example.inputs:  # the source counts the files that it cannot decode
            self._blank_count += 1
            self._last_blank = example.problem
        if self._length >= MAX_UNUSABLE_PHOTOS and example.arrived_at - self._since >= self._min_s:
            self._problem = example.problem

    def added_to(self, health: SourceHealth) -> SourceHealth:
        if self._blank_count:
            faults = health.faults | {"no_picture": self._blank_count}
            health = replace(health, faults=faults, last_fault=health.last_fault or self._last_blank)
        problem = self._problem
        return replace(health, state="failed", problem=problem) if problem and health.state == "live" else health


class KnownMachines:
    """Remembers the machines of a source in `file`, so that one which stays silent after a restart is missed.

    The problem goes to the coordinator, so it lists machines only if they `are_named` by the node's owner.
    """

    def __init__(self, file: Path | None = None, are_named: bool = False) -> None:
        self._file = file
        self._are_named = are_named
        self._names = (read_state(file, list[str]) if file else None) or []

    def remember(self, health: SourceHealth) -> None:
        if not isinstance(health, SensorHealth) or not health.machines.keys() - self._names:
            return
        self._names = list(health.machines)
        if self._file is not None:
            with suppress(OSError):  # a full disk must not stop the answers
                write_durably(self._file, encode_state(self._names))

    def added_to(
        self, health: SourceHealth, expected: Collection[str] = (), without: Collection[str] = ()
    ) -> SourceHealth:
        """`expected` are missed although the source may never have had them. Other nodes watch those in `without`."""
        machines = dict(health.machines) if isinstance(health, SensorHealth) else {}
        for name in (*expected, *self._names):
            if len(machines) < MAX_MACHINES:
                machines.setdefault(name, _NOT_BACK)
        if not (machines or without):
            return health
        machines = {name: each for name, each in machines.items() if name not in without}
        problem = health.problem
        absent = sorted(name for name, machine in machines.items() if machine.state != "live")
        if absent and health.state == "live":
            absent.sort(key=lambda name: machines[name].state != "silent")
            which = format_list(absent, 4) if self._are_named else "the status on the site's broker says which"
            problem = (
                f"no answer for {len(absent)} of its {len(machines)} machines ({which}): {machines[absent[0]].problem}"
            )
        elif health.state == "live" and "too_many_series" in health.faults:
            problem = f"only {MAX_MACHINES} of its machines are watched; divide them among several sources"
        changes: dict[str, Any] = {"machines": machines, "problem": printable(problem, MAX_PROBLEM_CHARS)}
        return SensorHealth(**asdict(health) | changes)
