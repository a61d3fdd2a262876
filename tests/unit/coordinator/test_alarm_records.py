"""The bounds on the stored alarms."""

from __future__ import annotations

from fog_common.wire.serving.alarms import Episode, MachineId
from fog_coordinator.alarms import records
from fog_coordinator.alarms.records import KEEP_S, AlarmRecords
from fog_coordinator.restart.unreadable_rows import DECODERS
from fog_coordinator.shell.journal import Journal, copy_journal
from fog_coordinator.state.effects import EffectQueue, merge_records


def add(stored, node, at, has_ended=True):
    times = {"started_at": at, "recurred_at": at, "ended_at": at + 1 if has_ended else None}
    episode = Episode(key=str(at), revision=1, model="m", version=1, machine=MachineId("pump"), kind="anomaly", **times)
    stored.add_episode(node, "hall", episode, at + 1)


def test_a_node_that_floods_pushes_out_only_its_own_records(monkeypatch):
    monkeypatch.setattr(records, "MAX_RECORDS", 20)
    stored = AlarmRecords([], EffectQueue())
    add(stored, "pi-1", 0)
    for at in range(0, 100_000, 1000):
        add(stored, "pi-2", at)
    assert len(stored.by_number) <= 20 and {1, 101} <= stored.by_number.keys()


def test_records_that_ended_over_90_days_ago_go_and_the_others_are_in_a_copy_of_the_journal(tmp_path):
    stored = AlarmRecords([], effects := EffectQueue())
    add(stored, "pi-1", 0, has_ended=False)
    for at in (0, 1000, 2000):
        add(stored, "pi-2", at)
    stored.prune(KEEP_S + 500)
    journal = Journal(url := f"sqlite:///{tmp_path}/journal")
    journal.write(merge_records(effects.take()), 0)
    journal.close()
    copy_journal(url, tmp_path / "copy")

    copy = Journal(f"sqlite:///{tmp_path}/copy")
    restored = AlarmRecords((DECODERS["alarms"](body) for _, body in copy.load()["alarms"]), EffectQueue())
    copy.close()
    add(restored, "pi-2", 1000)
    assert restored.by_number == stored.by_number and list(restored.by_number) == [1, 3, 4]
