"""Keeps the recent baseline and the standing changes of a source's machines over a restart and a takeover (ADR 111)."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from fog_agent.sources.source_file import SourceFile
from fog_agent.worker.events.changes import MAX_SERIES
from fog_common.grouping import drop_oldest
from fog_common.wire.serving.deployment import Signature
from fog_learning.sums.baseline.changes.machine import MachineChanges, Memory


@dataclass(slots=True)
class _Machine:
    changes: MachineChanges
    file: SourceFile | None
    handover: bytes = b""
    """The latest that another node has offered."""
    saved_revision: int = 0
    offered: object = None


class MachineMemories:
    """Each machine gets a file beside `source_file`. Only the feed's thread calls the methods."""

    def __init__(self, source_file: Path | None = None) -> None:
        self.handovers: Mapping[str, bytes] = {}
        self._source_file = source_file
        self._machines: dict[str, _Machine] = {}
        self._columns: tuple[tuple[str, ...], tuple[int, ...]] = ((), ())

    def changes_of(self, series: str, signature: Signature, handover: bytes) -> MachineChanges:
        """Return another object after a version with other quantities has come, or a newer memory from another node."""
        assert signature.baselines
        if (columns := (signature.features, signature.baselines.conditions)) != self._columns:
            self._columns, self._machines, self.handovers = columns, {}, {}
        if (machine := self._machines.get(series)) is None:
            file = self._file(series)
            machine = self._machines[series] = _Machine(MachineChanges(self._decode(file and file.read())), file)
            drop_oldest(self._machines, keep=MAX_SERIES)
        if handover is not machine.handover:
            machine.handover, own = handover, machine.changes.memory
            if (offered := self._decode(handover)) and (offered.time > own.time or offered.recent.day > own.recent.day):
                machine.changes, machine.saved_revision = MachineChanges(offered), -1
        return machine.changes

    def save(self, series: str) -> None:
        """Store and offer what has changed, which is a few times a day."""
        machine = self._machines[series]
        if machine.saved_revision != machine.changes.revision:
            self._write(machine)
            memory, status = machine.changes.memory, machine.changes.status
            if (news := (memory.recent.day, status.recent, status.standing, status.slow)) != machine.offered:
                machine.offered = news
                summary = self._encode(replace(memory, recent=memory.recent.summary()))
                self.handovers = {**self.handovers, series: summary}

    def close(self) -> None:
        for machine in self._machines.values():
            self._write(machine)

    def forget(self, names: Iterable[str]) -> None:
        for series in self._machines.keys() & names:
            if file := self._machines.pop(series).file:
                file.remove()
            self.handovers = {name: each for name, each in self.handovers.items() if name != series}

    def _file(self, series: str) -> SourceFile | None:
        if (path := self._source_file) is None:
            return None
        return SourceFile(path.with_name(f"{path.name}.{blake3(ascii(series).encode()).hexdigest(8)}"), "recent")

    def _write(self, machine: _Machine) -> None:
        machine.saved_revision = machine.changes.revision
        if machine.file:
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
