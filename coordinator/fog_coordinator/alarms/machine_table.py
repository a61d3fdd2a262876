"""The stored facts about machines: which should be watched, how sensitive they are, their silences and handovers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.api.alarms import Silence
from fog_common.wire.serving.alarms import KEEP_HANDOVER_S, MachineId
from fog_common.wire.serving.sources import SourceKind
from fog_coordinator.state.effects import EffectQueue, JournalRow

TABLE: Final = "machines"
KEEP_SILENCE_S: Final = 7 * 86_400.0
"""An alarm that is reported late may have happened during a silence that has ended."""
MAX_HANDOVERS_BYTES: Final = 256_000_000
MAX_FORGOTTEN: Final = 1024
"""Of the forgotten machines that no job has any more, so many are remembered."""


class Watch(Struct, frozen=True, tag="watch"):
    """A machine that a job has had on a node. It outlives the node and its source, so that their loss is noticed."""

    job: str
    model: str
    node: str
    site: str
    id: MachineId
    kind: SourceKind
    is_forgotten: bool = False
    """Set only in the rows of earlier releases, which become a `Forgotten`."""

    @property
    def machine(self) -> str:
        return self.id.full_name(self.node, self.site)

    @property
    def whole_source(self) -> Watch:
        """What its node reports in its place if the source has no machines."""
        return replace(self, id=MachineId(self.id.source, self.id.name if self.id.series else ""))


class Forgotten(Struct, frozen=True, tag="forgotten"):
    """A machine that nobody misses until it sends again, in this job or a later one of the model."""

    model: str
    machine: str
    id: MachineId
    at: float


class Sensitivity(Struct, frozen=True, tag="sensitivity"):
    machine: str
    threshold: float = 1.0
    hold_s: float | None = None
    places: tuple[tuple[str, MachineId], ...] = ()
    """The nodes that it was set for. They keep it through a new job, before that has reported the machine."""

    @property
    def is_default(self) -> bool:
        return self.threshold == 1 and self.hold_s is None


class StoredSilence(Struct, frozen=True, tag="silence"):
    silence: Silence


class StoredHandover(Struct, frozen=True, tag="handover"):
    key: tuple[str, str, MachineId]
    """The model, the site and the machine."""
    node: str
    at: float
    digest: str
    content: bytes


MachineRow = Watch | Forgotten | Sensitivity | StoredSilence | StoredHandover


class MachineTable:
    def __init__(self, rows: Iterable[MachineRow], effects: EffectQueue) -> None:
        self._effects = effects
        self.watches: dict[tuple[str, str], dict[MachineId, Watch]] = {}
        """By job and node."""
        self._sensitivities: dict[str, Sensitivity] = {}
        self.tuned: dict[str, dict[MachineId, str]] = {}
        """By node, the names of the machines that have a sensitivity."""
        self._silences: dict[tuple[str, str], Silence] = {}
        self._forgotten: dict[tuple[str, str, MachineId], Forgotten] = {}
        self.handovers: dict[tuple[str, str, MachineId], StoredHandover] = {}
        for row in rows:
            if isinstance(row, Watch):
                self.watches.setdefault((row.job, row.node), {})[row.id] = row
            elif isinstance(row, Forgotten):
                self._forgotten[row.model, row.machine, row.id] = row
            elif isinstance(row, StoredHandover):
                self.handovers[row.key] = row
            elif isinstance(row, Sensitivity):
                self._index(row)
            else:
                self._silences[row.silence.machine, row.silence.site] = row.silence
        for watch in [watch for watch in self.all_watches() if watch.is_forgotten]:
            self.put_watch(replace(watch, is_forgotten=False))
            self.forget(watch, 0.0)

    def all_watches(self) -> list[Watch]:
        return [watch for watches in self.watches.values() for watch in watches.values()]

    def watches_on(self, node: str) -> list[Watch]:
        return [watch for key, watches in self.watches.items() if key[1] == node for watch in watches.values()]

    def put_watch(self, watch: Watch) -> None:
        self.watches.setdefault((watch.job, watch.node), {})[watch.id] = watch
        self._write(("watch", watch.job, watch.node, watch.id), watch)

    def remove_watch(self, watch: Watch) -> None:
        del self.watches[watch.job, watch.node][watch.id]
        if not self.watches[watch.job, watch.node]:
            del self.watches[watch.job, watch.node]
        self._write(("watch", watch.job, watch.node, watch.id), None)

    def is_forgotten(self, watch: Watch) -> bool:
        return _machine_key(watch) in self._forgotten

    def forgotten_on(self, model: str, node: str, site: str) -> list[Forgotten]:
        """Return those that this node could have, which include all that are named in its site."""
        of_model = (each for each in self._forgotten.values() if each.model == model)
        return [each for each in of_model if each.id.full_name(node, site) == each.machine]

    def forget(self, watch: Watch, time: float) -> None:
        key = _machine_key(watch)
        self._forgotten[key] = Forgotten(*key, time)
        self._write(("forgotten", *key), self._forgotten[key])

    def remember(self, watch: Watch) -> None:
        """Miss a machine again, and with it its source."""
        for each in (watch, watch.whole_source) if self._forgotten else ():
            self._remove_forgotten(_machine_key(each))

    def sensitivity(self, machine: str) -> Sensitivity:
        return self._sensitivities.get(machine) or Sensitivity(machine)

    def put_sensitivity(self, sensitivity: Sensitivity) -> None:
        self._index(sensitivity)
        self._write(("sensitivity", sensitivity.machine), None if sensitivity.is_default else sensitivity)

    def silences(self, time: float) -> list[Silence]:
        return [silence for silence in self._silences.values() if time < silence.until]

    def silenced_until(self, machine: str, site: str, time: float) -> float | None:
        """Return the end of the silence that covers a machine at this time, if any does."""
        silences = filter(None, (self._silences.get((machine, "")), self._silences.get(("", site))))
        return max((each.until for each in silences if each.since <= time < each.until), default=None)

    def put_silence(self, silence: Silence) -> None:
        """Begin a silence, or move the end of one that holds."""
        key = (silence.machine, silence.site)
        if (earlier := self._silences.get(key)) and earlier.since < silence.since < earlier.until:
            silence = replace(silence, since=earlier.since)
        self._silences[key] = silence
        self._write(("silence", *key), StoredSilence(silence))

    def put_handover(self, handover: StoredHandover) -> None:
        """One that finds no room is dropped. It pushes out no other, or their nodes would send them in turns."""
        others = sum(len(each.content) for each in self.handovers.values() if each.key != handover.key)
        if others + len(handover.content) <= MAX_HANDOVERS_BYTES:
            self.handovers[handover.key] = handover
            self._write(("handover", *handover.key), handover)

    def prune(self, time: float) -> None:
        for old in [each for each in self.handovers.values() if each.at < time - KEEP_HANDOVER_S]:
            del self.handovers[old.key]
            self._write(("handover", *old.key), None)
        for key, silence in list(self._silences.items()):
            if silence.until < time - KEEP_SILENCE_S:
                del self._silences[key]
                self._write(("silence", *key), None)
        unused = self._forgotten.keys() - map(_machine_key, self.all_watches())
        for oldest in sorted(unused, key=lambda key: self._forgotten[key].at)[:-MAX_FORGOTTEN]:
            self._remove_forgotten(oldest)

    def _remove_forgotten(self, key: tuple[str, str, MachineId]) -> None:
        if self._forgotten.pop(key, None) is not None:
            self._write(("forgotten", *key), None)

    def _index(self, sensitivity: Sensitivity) -> None:
        self._sensitivities[sensitivity.machine] = sensitivity
        for node, machine_id in sensitivity.places:
            self.tuned.setdefault(node, {})[machine_id] = sensitivity.machine

    def _write(self, key: tuple[object, ...], row: Struct | None) -> None:
        digest = blake3(msgspec.msgpack.encode(key)).hexdigest()[:32]
        self._effects.write(JournalRow(TABLE, (digest,), None if row is None else msgspec.msgpack.encode(row)))


def _machine_key(watch: Watch) -> tuple[str, str, MachineId]:
    return watch.model, watch.machine, watch.id
