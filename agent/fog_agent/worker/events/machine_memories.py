"""Keeps the recent baseline and the standing changes of a source's machines over a restart and a takeover (ADR 111)."""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from fog_agent.sources.source_file import SourceFile
from fog_agent.worker.events.changes import MAX_SERIES
from fog_common.wire.serving.deployment import Signature
from fog_learning.sums.baseline.changes.machine import MachineChanges, Memory


@dataclass(slots=True)
class _Machine:
    changes: MachineChanges
    file: SourceFile | None
    handover: bytes = b""
    """The latest that another node has offered."""
    saved_revision: int = 0
    saved_sudden: int = 0
    """Its end is saved at once, or a restart would bring it back."""
    offered: object = None


def prune_memories(source_file: Path, keep: int) -> None:
    """Delete the files of all machines but those that were written last."""
    with suppress(OSError):
        if len(files := [*source_file.parent.glob(f"{source_file.name}.{'?' * 16}")]) > keep:
            for file in sorted(files, key=os.path.getmtime, reverse=True)[keep:]:
                file.unlink()


class MachineMemories:
    """Each machine gets a file beside `source_file`. Only the feed's thread calls the methods."""

    def __init__(self, source_file: Path | None = None) -> None:
        self.handovers: Mapping[str, bytes] = {}
        self._source_file = source_file
        self._machines: dict[str, _Machine] = {}
        """The one that has answered last comes last."""
        self._forgotten: Set[str] = set()
        self._columns: tuple[tuple[str, ...], tuple[int, ...]] = ((), ())

    def changes_of(self, series: str, signature: Signature, handover: bytes) -> MachineChanges:
        """Return another object after a version with other quantities has come, or a newer memory from another node."""
        assert signature.baselines
        if (columns := (signature.features, signature.baselines.conditions)) != self._columns:
            self._columns, self._machines, self.handovers = columns, {}, {}
        if (machine := self._machines.pop(series, None)) is None:
            file = self._file(series)
            changes = MachineChanges(self._decode(file.read() if file else None))
            machine = _Machine(changes, file, saved_sudden=changes.status.sudden)
            if len(self._machines) >= MAX_SERIES:
                self._drop(next(iter(self._machines)))
        self._machines[series] = machine
        if handover is not machine.handover:
            machine.handover, own = handover, machine.changes.memory
            if (offered := self._decode(handover)) and (offered.time > own.time or offered.recent.day > own.recent.day):
                machine.changes, machine.saved_revision = MachineChanges(offered), -1
        return machine.changes

    def save(self, series: str) -> None:
        """Store and offer what has changed, which is a few times a day."""
        machine = self._machines[series]
        status = machine.changes.status
        if machine.saved_revision != machine.changes.revision or machine.saved_sudden not in (0, status.sudden):
            self._write(machine)
            memory = machine.changes.memory
            news = memory.recent.day, status.recent, status.sudden, status.standing, status.slow
            if news != machine.offered:
                machine.offered = news
                summary = self._encode(replace(memory, recent=memory.recent.summary()))
                self.handovers = {**self.handovers, series: summary}

    def close(self) -> None:
        for machine in self._machines.values():
            if machine.changes.memory.windows or machine.changes.status.sudden:  # else all is saved
                self._write(machine)

    def forget(self, names: Set[str]) -> None:
        """Take all that are forgotten at present."""
        for series in names - self._forgotten:
            self._drop(series)
            if file := self._file(series):
                file.remove()
        self._forgotten = names

    def _drop(self, series: str) -> None:
        self._machines.pop(series, None)
        if series in self.handovers:
            self.handovers = {name: each for name, each in self.handovers.items() if name != series}

    def _file(self, series: str) -> SourceFile | None:
        if (path := self._source_file) is None:
            return None
        return SourceFile(path.with_name(f"{path.name}.{blake3(ascii(series).encode()).hexdigest(8)}"), "recent")

    def _write(self, machine: _Machine) -> None:
        machine.saved_revision, machine.saved_sudden = machine.changes.revision, machine.changes.status.sudden
        if machine.file and self._source_file:
            if not os.path.exists(machine.file.path):
                prune_memories(self._source_file, keep=MAX_SERIES - 1)
            machine.file.write(self._encode(machine.changes.memory))

    def _encode(self, memory: Memory) -> bytes:
        content = msgspec.msgpack.encode(memory)
        return self._checksum(content) + content

    def _decode(self, stored: bytes | None) -> Memory | None:
        if stored and stored[:4] == self._checksum(stored[4:]):
            with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
                memory = msgspec.msgpack.decode(stored[4:], type=Memory)
                return memory if memory.fits(len(self._columns[0])) else None
        return None

    def _checksum(self, content: bytes) -> bytes:
        """It covers the columns, since the memory of others is of no use."""
        return zlib.crc32(content, zlib.crc32(ascii(self._columns).encode())).to_bytes(4, "little")
