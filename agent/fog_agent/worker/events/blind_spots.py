"""Adds to a source's health what it cannot know itself: that it sees nothing, or that machines have not come back."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import asdict, replace

from fog_agent.shared.state_files import encode_state, read_state
from fog_agent.sources.base import (
    MAX_UNUSABLE_PHOTOS,
    Example,
    ListeningSource,
    MachineHealth,
    SensorHealth,
    Source,
    machines_of,
)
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

    A machine that a person has forgotten is left out until it sends again. The empty name stands for the whole source.
    """

    def __init__(self, file: Path | None = None, are_named: bool = False) -> None:
        self._file = file
        self._are_named = are_named
        self.names = (read_state(file, list[str]) if file else None) or []
        self.forgotten_at: Mapping[str, float] = {}
        """When a person last forgot each machine. Another thread may replace it."""
        self._dropped: Mapping[str, float] = {}
        """Those of them that the source has been told to drop."""
        self._returns_file = file and file.with_suffix(".returned.json")
        self._returned = (read_state(self._returns_file, dict[str, float]) if self._returns_file else None) or {}
        """Those of them that have sent again."""

    def forgotten(self, health: SourceHealth) -> set[str]:
        """Return the names that are left out. The source itself is one only while it has no other machines."""
        machines = machines_of(health)
        names = {name for name, at in self.forgotten_at.items() if self._returned.get(name) != at}
        names -= {name for name, each in machines.items() if each.state == "live"}
        return names - {""} if health.state == "live" or machines.keys() - names else names

    def drop_forgotten(self, source: Source) -> None:
        """Make the source drop the machines that are newly forgotten, and note those that it has again."""
        if not (forgotten_at := self.forgotten_at):
            return
        new = {name for name in self.forgotten(source.health()) if self._dropped.get(name) != forgotten_at.get(name)}
        self._dropped = forgotten_at
        if (new := new - {""}) and isinstance(source, ListeningSource):
            source.forget(new)
        if not new.isdisjoint(self.names):
            self.names = [name for name in self.names if name not in new]
            _save(self._file, self.names)
        health = source.health()
        present = {*machines_of(health), *[""] * (health.state == "live")}
        returned = {name: at for name, at in forgotten_at.items() if name in present or self._returned.get(name) == at}
        if returned != self._returned:
            self._returned = returned
            _save(self._returns_file, returned)

    def remember(self, health: SourceHealth) -> None:
        if (machines := machines_of(health)).keys() - self.names:
            self.names = list(machines)
            _save(self._file, self.names)

    def added_to(
        self, health: SourceHealth, expected: Collection[str] = (), without: Collection[str] = ()
    ) -> SourceHealth:
        """`expected` are missed although the source may never have had them. Other nodes watch those in `without`."""
        forgotten = self.forgotten(health)
        machines = {name: each for name, each in machines_of(health).items() if name not in forgotten}
        for name in (*expected, *self.names):
            if len(machines) < MAX_MACHINES and name not in forgotten:
                machines.setdefault(name, _NOT_BACK)
        if not (machines or without or isinstance(health, SensorHealth)):
            return health
        machines = {name: each for name, each in machines.items() if name not in without}
        problem = health.problem
        absent = sorted(name for name, machine in machines.items() if machine.state != "live")
        if absent and health.state == "live":
            absent.sort(key=lambda name: machines[name].state != "silent")
            which = format_list(absent, 4) if self._are_named else "the status on the site's broker says which"
            missed = f"no answer for {len(absent)} of its {len(machines)} machines ({which})"
            problem = "; ".join(filter(None, (problem, f"{missed}: {machines[absent[0]].problem}")))
        changes: dict[str, Any] = {"machines": machines, "problem": printable(problem, MAX_PROBLEM_CHARS)}
        return SensorHealth(**asdict(health) | changes)


def _save(file: Path | None, content: object) -> None:
    if file is not None:
        with suppress(OSError):  # a full disk must not stop the answers
            write_durably(file, encode_state(content))
