"""Remembers what lay on the disks that the fleet has lost: recordings, and the evidence of alarms.

A disk is lost when its node is removed or revoked, or announces another disk. Baselines, records and settings are not
affected, since the coordinator has them. A loss is taken back if the same disk is announced again.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.api.alarms import Alarm
from fog_common.wire.control.messages import Profile
from fog_common.wire.text import format_list
from fog_coordinator.alarms.controller import AlarmController
from fog_coordinator.alarms.machine_states import WATCHED_STATES
from fog_coordinator.alarms.records import AlarmRecord
from fog_coordinator.alarms.watch_table import short_digest
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.state.effects import JournalRow

TABLE: Final = "losses"
SHOWN_S: Final = 3 * 86_400.0
MAX_LOSSES_OF_NODE: Final = 8
MAX_NAMED: Final = 12


class LostDisk(Struct, frozen=True):
    node: str
    disk_id: str
    """It is empty if the agent has announced none."""
    lost_at: float
    recordings: tuple[str, ...]
    alarms: dict[int, int]
    """By alarm, how many of its episodes lay there. One that gains another has evidence again."""

    @property
    def key(self) -> tuple[str]:
        return (short_digest(self.node, self.disk_id),)

    def is_in(self, profile: Profile) -> bool:
        """An agent that was upgraded meanwhile has an id for the first time, and is known by its recordings."""
        has_recordings = not {*self.recordings}.isdisjoint(profile.recordings or ())
        return self.disk_id == (profile.disk_id or "") or (not self.disk_id and has_recordings)


class LostDisks:
    def __init__(self, rows: Iterable[LostDisk], fleet_state: FleetState, alarms: AlarmController) -> None:
        self._effects, self._nodes, self._alarms = fleet_state.effects, fleet_state.node_table, alarms
        self._by_node: dict[str, list[LostDisk]] = {}
        for disk in sorted(rows, key=lambda disk: disk.lost_at):
            self._by_node.setdefault(disk.node, []).append(disk)
        alarms.verdicts.has_lost_evidence = self.has_lost_evidence

    # -- events ----------------------------------------------------------------------------

    def on_announce(self, now: float, node: str, old: Profile | None, new: Profile) -> bool:
        """Return whether the node has another disk than before."""
        has_changed = bool(old and old.disk_id and new.disk_id and old.disk_id != new.disk_id)
        if old and has_changed:
            self._lose(now, node, old)
        for disk in [disk for disk in self._by_node.get(node, ()) if disk.is_in(new)]:
            self._delete(disk)
            self._alarms.verdicts.follow_evidence(self._records(disk))
        return has_changed

    def on_departure(self, now: float, name: str) -> None:
        """Call this before a node is removed or revoked."""
        if (node := self._nodes.get(name)) is not None:
            self._lose(now, name, node.profile)

    def sweep(self) -> None:
        """Stop missing a machine on a node that has left the fleet, once another node watches it."""
        table, conditions = self._alarms.table, self._alarms.conditions
        departed = {name for _, name in table.watches if (node := self._nodes.get(name)) is None or node.revoked}
        if not departed:
            return
        watched = {(each.model, each.machine) for each in conditions if conditions[each].state in WATCHED_STATES}
        for watch in table.all_watches():
            if watch.node in departed and watch not in conditions and (watch.model, watch.machine) in watched:
                table.remove_watch(watch)

    # -- what people are told --------------------------------------------------------------

    def has_lost_evidence(self, record: AlarmRecord) -> bool:
        disks = self._by_node.get(record.node, ())
        return any(0 < len(record.episodes) <= disk.alarms.get(record.number, 0) for disk in disks)

    def with_loss(self, record: AlarmRecord, alarm: Alarm) -> Alarm:
        if not self.has_lost_evidence(record):
            return alarm
        alarm = replace(alarm, evidence_problem=f"its evidence is gone with the old disk of {record.node}")
        if _is_test(record):
            text = (
                f"its test is gone, so close the next normal alarm of {record.machine} with --force, "
                "and confirm this fault again when it returns"
            )
            return replace(alarm, effect="none", effect_text=text)
        return alarm

    def recent(self, now: float) -> list[LostDisk]:
        return [disk for disks in self._by_node.values() for disk in disks if now < disk.lost_at + SHOWN_S]

    def contents(self, disk: LostDisk) -> tuple[str, ...]:
        """Return a phrase for each kind of thing that lay on the disk, the most valuable first."""
        records = [each for each in self._records(disk) if len(each.episodes) <= disk.alarms[each.number]][::-1]
        faults = [
            f"{each.number} ({each.fault or 'a fault'} on {each.machine})"
            for each in records
            if each.verdict == "fault"
        ]
        others = [str(each.number) for each in records if each.verdict != "fault"]
        kinds = (
            ("the test of the confirmed fault", "the tests of the confirmed faults", faults),
            ("the recording", "the recordings", disk.recordings),
            ("the evidence of alarm", "the evidence of alarms", others),
        )
        return tuple(
            f"{one if len(names) == 1 else several} {format_list(names, MAX_NAMED)}"
            for one, several, names in kinds
            if names
        )

    def on_disk_of(self, now: float, name: str) -> tuple[str, ...]:
        """Return the `contents` of a node's present disk or, if the node was removed, of its last one."""
        if (node := self._nodes.get(name)) is not None:
            return self.contents(self._inventory(now, name, node.profile))
        disks = self._by_node.get(name)
        return self.contents(disks[-1]) if disks and now < disks[-1].lost_at + SHOWN_S else ()

    # -- inside ----------------------------------------------------------------------------

    def _records(self, disk: LostDisk) -> list[AlarmRecord]:
        records = map(self._alarms.records.by_number.get, sorted(disk.alarms))
        return [each for each in records if each and each.node == disk.node]

    def _inventory(self, now: float, node: str, profile: Profile) -> LostDisk:
        disk_id = profile.disk_id or ""
        if known := next((each for each in self._by_node.get(node, ()) if each.disk_id == disk_id), None):
            return known
        alarms = {
            each.number: len(each.episodes)
            for each in self._alarms.records.by_number.values()
            if each.node == node and each.is_from_model and each.episodes and not self.has_lost_evidence(each)
        }
        return LostDisk(node, disk_id, now, profile.recordings or (), alarms)

    def _lose(self, now: float, node: str, profile: Profile) -> None:
        for model in self._alarms.watches.by_model:
            self._alarms.watches.progress(model).failures.pop(node, None)
        disk = self._inventory(now, node, profile)
        if not (disk.recordings or disk.alarms) or disk in self._by_node.get(node, ()):
            return
        self._by_node.setdefault(node, []).append(disk)
        self._effects.write(JournalRow(TABLE, disk.key, msgspec.msgpack.encode(disk)))
        for oldest in self._by_node[node][:-MAX_LOSSES_OF_NODE]:
            self._delete(oldest)
        self._alarms.verdicts.follow_evidence(self._records(disk))

    def _delete(self, disk: LostDisk) -> None:
        self._by_node[disk.node].remove(disk)
        self._effects.write(JournalRow(TABLE, disk.key, None))


def _is_test(record: AlarmRecord) -> bool:
    return record.verdict_state is not None and record.verdict_state.stage in ("test", "expired")
