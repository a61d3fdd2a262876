"""Sudden, standing and slow alarms on a node, with a real export and pumps that send a reading every ten minutes."""

from __future__ import annotations

from functools import cache
from itertools import groupby

import msgspec
import numpy as np
import pandas as pd
import pytest
from bench.sums.replay import Replay

from fog_agent.worker.events import machine_memories
from fog_agent.worker.events.changes import ChangeFilter
from fog_agent.worker.events.machine_memories import MachineMemories
from fog_learning.serving.export.source import export_source
from fog_learning.sums.baseline.changes.machine import Memory
from support.machines import cycling, pump
from support.sensors import START

ROW_S, DAY, HOUR = 600, 144, 6
CLOG = {"flow": 0.8}


def table(first_row, speed, machine="a", **factors):
    readings = pump(speed, seed=first_row).assign(machine=machine)
    readings["time"] = pd.to_datetime(START + ROW_S * (first_row + readings.index), unit="s")
    return readings.assign(**{name: readings[name] * factor for name, factor in factors.items()})


class Plant(Replay):
    """`answers` are those of the latest run, and `events` all that have outlasted a hold time."""

    def __init__(self, folder, first=None, **keys):
        first = table(0, 7 * DAY) if first is None else first
        self.row, self.answers, self.events, self._filter = len(first), [], [], ChangeFilter(2.0)
        super().__init__(folder, first, **keys)

    def restart(self):
        super().restart()
        follow = self.on_answers

        def on_answers(examples, answers, signature):
            follow(examples, answers, signature)
            self.answers += [each.fields for each in answers]
            self.events += [each.fields for each in map(self._filter.event, answers) if each]

        self.on_answers = on_answers

    def run(self, speed, **factors):
        """Return the reasons of the answers, without repetitions."""
        return self.take(table(self.row, speed, **factors))

    def take(self, readings):
        self.row, self.answers = self.row + len(readings), []
        for first in range(0, len(readings), 2 * DAY):
            self.feed(readings[first : first + 2 * DAY])
        assert all(each["anomaly"] == bool(each["reason"]) == bool(each["alarms"]) for each in self.answers)
        assert self.answers and self.report.machines[0].state != "unwatched"
        return [reason for reason, _ in groupby(each["reason"] for each in self.answers)]

    @property
    def ongoing(self):
        return [(number, each.causes[0]) for number, each in enumerate(self.alarms, 1) if each.ended_at is None]

    @property
    def memory_files(self):
        return [*self.file.parent.glob("pump.*")]


@pytest.fixture(autouse=True)
def shared_exports(monkeypatch, export=cache(export_source)):
    monkeypatch.setattr(f"{Replay.__module__}.export_source", export)


@pytest.fixture
def plant(tmp_path):
    plant = Plant(tmp_path)
    assert plant.run(2 * DAY) == [None]
    return plant


@pytest.fixture
def clogged(plant):
    plant.run(3 * DAY, **CLOG)
    assert [bool(each.change) for each in plant.alarms] == [True]
    return plant


def test_a_step_stands_for_a_month_and_each_later_fault_is_an_alarm_and_an_event(clogged):
    assert clogged.run(30 * DAY, **CLOG) == ["sudden"]
    assert (clogged.report.machines[0].state, len(clogged.alarms), len(clogged.events)) == ("alarm", 1, 2)
    for number, (name, factor) in enumerate([("pressure", 1.1), ("flow", 0.7), ("flow", 0.9)], 2):
        assert clogged.run(4 * HOUR, **CLOG | {name: factor}) == ["sudden"]
        assert clogged.ongoing == [(1, "flow"), (number, name)]
        assert (clogged.events[-1]["alarms"], clogged.events[-1]["causes"][0]["quantity"]) == (2, name)
        assert clogged.run(DAY // 2, **CLOG) == ["sudden"] and clogged.ongoing == [(1, "flow")]
    assert [each["alarms"] for each in clogged.events] == [0, 1, 2, 1, 2, 1, 2, 1]
    assert clogged.run(4 * HOUR) == ["sudden", None] and not clogged.ongoing and not clogged.events[-1]["anomaly"]


def test_a_fault_on_top_of_one_that_does_not_stand_yet_is_another_alarm(plant):
    plant.run(8 * HOUR, **CLOG)
    plant.run(4 * HOUR, **CLOG, pressure=2)
    assert plant.ongoing == [(1, "flow"), (2, "pressure")] and plant.events[-1]["alarms"] == 2


def test_a_fault_that_is_over_and_returns_is_an_alarm_again(clogged):
    for _ in range(2):
        assert clogged.run(DAY) == ["sudden", None] and not clogged.ongoing
        number = len(clogged.alarms) + 1
        assert clogged.run(2 * DAY, **CLOG) == ["sudden"] and clogged.ongoing == [(number, "flow")]


def test_the_later_of_two_standing_changes_ends_alone(clogged):
    clogged.run(3 * DAY, **CLOG, pressure=1.2)
    assert [bool(each.change) for each in clogged.alarms] == [True, True]
    assert clogged.run(4 * HOUR, **CLOG) == ["sudden"] and clogged.ongoing == [(1, "flow")]


def test_a_ramp_is_a_slow_change_that_is_told_again_when_it_doubles_and_ends_when_the_machine_is_back(plant):
    ramp = 1 - np.linspace(0, 0.06, 40 * DAY)
    assert plant.run(len(ramp), flow=ramp) == [None, "slow"] and plant.report.machines[0].state == "alarm"
    assert {each.kind for each in plant.alarms} == {"slow"} and 2 <= len(plant.alarms) <= 6
    assert plant.ongoing == [(len(plant.alarms), "flow")] and len(plant.events) == 2
    assert plant.alarms[-1].reason.startswith("flow has fallen, and the distance has doubled in ")
    assert plant.run(3 * HOUR, flow=ramp[-1], pressure=1.1)[-1] == "sudden" and plant.ongoing[-1][1] == "pressure"
    assert plant.run(len(ramp) // 2, flow=ramp[::-2])[-2:] == ["slow", None] and not plant.ongoing


def test_a_release_ends_an_alarm_until_the_distance_doubles(clogged):
    clogged.release(1)
    assert clogged.run(3 * DAY, **CLOG) == [None] and clogged.report.machines[0].state == "normal"
    clogged.restart()
    assert clogged.run(20 * DAY, flow=np.linspace(0.8, 0.78, 20 * DAY)) == [None]
    assert clogged.run(30 * DAY, flow=np.linspace(0.78, 0.69, 30 * DAY)) == [None, "slow"]
    assert clogged.ongoing == [(2, "flow")]


def shifts(days):
    return cycling(days * DAY, on=14 * HOUR, off=10 * HOUR)


@pytest.fixture
def clogged_in_shifts(tmp_path):
    plant = Plant(tmp_path, table(0, shifts(16)))
    assert plant.run(shifts(4)) == [None]
    assert plant.run(shifts(5), **CLOG)[-2:] in (["sudden"], [None, "sudden"])
    assert [bool(each.change) for each in plant.alarms] == [True]
    return plant


def test_a_clog_stands_through_pauses_and_a_stop_is_another_alarm(clogged_in_shifts):
    plant = clogged_in_shifts
    assert plant.run(shifts(7), **CLOG) == ["sudden"] and len(plant.alarms) == 1
    assert plant.alarms[0].causes[0] == "flow"
    assert plant.run(np.zeros(2 * DAY)) == ["sudden"] and [number for number, _ in plant.ongoing] == [1, 2]
    assert plant.run(shifts(5), **CLOG) == ["sudden"] and plant.ongoing == [(1, "flow")]
    assert plant.run(shifts(4)) == ["sudden", None]


def test_a_machine_that_starts_and_stops_keeps_its_states_while_a_change_stands(clogged_in_shifts):
    plant = clogged_in_shifts
    plant.run(shifts(1) * np.where(np.arange(DAY) > 4 * HOUR, 0.5, 1), **CLOG)
    assert len(plant.alarms) == 2


def test_what_only_the_long_window_sees_stands_while_that_fills_again(tmp_path):
    plant = Plant(tmp_path, table(0, shifts(16)))
    plant.run(shifts(3))
    plant.run(12 * DAY)
    standing = plant.ongoing
    plant._long_windows.clear()
    plant.restart()
    assert standing and plant.run(4 * DAY) == ["sudden"] and plant.ongoing == standing


def test_a_fault_of_an_hour_leaves_no_tail_and_a_stop_after_it_is_noticed(tmp_path):
    def days(first, count):
        rows, noise = np.arange(first * 288, (first + count) * 288), np.random.default_rng(first).normal
        load = noise(50 + 20 * np.sin(2 * np.pi * rows / 288), 1)
        times = pd.to_datetime(START + 300 * rows, unit="s")
        return pd.DataFrame({"time": times, "machine": "a", "load": load, "heat": noise(20 + load / 2, 0.5)})

    plant, later = Plant(tmp_path, days(0, 30)), days(30, 5)
    later.loc[[*range(1008, 1020), *range(1296, 1308)], "heat"] += 200
    plant.take(later)
    edges = [at for at in np.flatnonzero(np.diff([each["anomaly"] for each in plant.answers]))]
    assert len(edges) == 4 and max(np.diff(edges)[::2]) * 600 <= 7200
    assert sum(each.count for each in plant.alarms) == 2
    noise = np.random.default_rng(0).normal
    assert plant.take(days(35, 3).assign(load=noise(30, 1, 864), heat=noise(35, 0.7, 864)))[-1] == "sudden"


def test_a_condition_raises_nothing_and_an_alarm_says_what_it_leaves_unexplained(tmp_path):
    def turbine(first_row, rows, warmer=0.0, factor=1.0):
        noise = np.random.default_rng(first_row).normal
        air = warmer + noise(15 + 6 * np.sin((first_row + np.arange(rows)) / 37), 0.1)
        power = noise(130 - 1.2 * air, 0.3) * factor
        return table(first_row, rows)[["time", "machine"]].assign(air_temperature=air, power=power)

    plant = Plant(tmp_path, turbine(0, 14 * DAY), conditions=["air_temperature"])
    assert plant.take(turbine(plant.row, 10 * DAY, np.linspace(0, 12, 10 * DAY))) == [None]
    plant.take(turbine(plant.row, 4 * HOUR, 12, 0.93))
    assert plant.ongoing == [(1, "power")]
    assert plant.answers[-1]["cause"].startswith("7 % less power than at this air_temperature")


def test_a_kill_just_after_an_alarm_has_come_to_stand_loses_nothing(plant):
    plant.run(DAY // 2, **CLOG)
    while not plant.alarms[0].change:
        plant.service._keeper._ledger._saved_all_at = np.inf
        plant.run(2, **CLOG)
    plant.restart()
    assert plant.run(HOUR, **CLOG) == ["sudden"] and len(plant.alarms) == 1


def test_a_kill_does_not_bring_back_a_fault_that_was_over(plant):
    plant.run(8 * HOUR, **CLOG)
    while plant.run(2) != [None]:
        pass
    plant.restart()
    assert not plant.sensitivity.memories.changes_of("a", plant.model.signature, b"").status.alarms


@pytest.mark.parametrize("damage", [lambda b: b[:-9], lambda b: b"", lambda b: b[:999] + b"????" + b[1003:]])
def test_a_damaged_file_costs_only_the_recent_baseline(clogged, damage):
    (file,) = clogged.memory_files
    file.write_bytes(damage(file.read_bytes()))
    clogged.restart()
    assert clogged.run(3 * DAY, **CLOG) == ["sudden"] and clogged.ongoing == [(2, "flow")] and clogged.alarms[1].change


def test_a_handover_is_taken_only_if_it_is_whole_and_fits(clogged):
    signature, memories = clogged.model.signature, clogged.sensitivity.memories
    handover = clogged.sensitivity.handovers["a"]

    def is_taken(content, signature=signature):
        return bool(MachineMemories().changes_of("a", signature, content).status.standing)

    def altered(change):
        change(memory := msgspec.msgpack.decode(handover[4:], type=Memory))
        return memories._encode(memory)

    assert is_taken(handover) and not is_taken(handover, msgspec.structs.replace(signature, features=tuple("xyz")))
    assert not any(map(is_taken, (handover[:-1], handover[:4], b"?", memories._checksum(b"\xc1") + b"\xc1")))
    for change in (
        lambda memory: setattr(memory.recent.blocks[0], "view", 2),
        lambda memory: setattr(memory.recent.blocks[0], "shift", b"?"),
        lambda memory: setattr(memory.slow, "id", -1),
        lambda memory: setattr(memory.slow, "limit", np.nan),
        lambda memory: setattr(memory, "time", np.inf),
        lambda memory: setattr(memory, "standing", memory.standing * 99),
    ):
        assert not is_taken(altered(change))


@pytest.mark.parametrize("value", [1e300, -1e30])
def test_absurd_readings_for_days_blunt_nothing_afterwards(clogged, value):
    assert clogged.run(3 * DAY, **CLOG, pressure=value) == ["sudden"]
    clogged.restart()
    assert clogged.run(DAY, **CLOG) == ["sudden"] and clogged.ongoing == [(1, "flow")]
    clogged.run(4 * HOUR, **CLOG, pressure=1.1)
    assert clogged.ongoing[1][1] == "pressure"


def test_a_machine_that_lacks_a_quantity_has_a_recent_baseline_of_the_others(tmp_path):
    plant = Plant(tmp_path, pd.concat([table(0, 7 * DAY, pressure=np.nan), table(0, 7 * DAY, "b")]))
    plant.run(4 * DAY, **CLOG, pressure=np.nan)
    plant.run(4 * HOUR, **CLOG, pressure=np.nan, current=1.1)
    assert plant.ongoing == [(1, "flow"), (2, "current")]


def test_a_version_that_has_learned_something_else_leaves_a_change_standing(clogged):
    clogged.run(3 * HOUR, **CLOG, pressure=1.2)
    clogged.run(3 * HOUR, **CLOG)
    clogged.close(2, "fault")
    clogged.refit()
    assert clogged.run(DAY, **CLOG) == ["sudden"] and clogged.ongoing == [(1, "flow")] and len(clogged.alarms) == 2
    clogged.close(1, "normal")
    clogged.refit()
    assert clogged.run(3 * DAY, **CLOG)[-1] is None and not clogged.ongoing and len(clogged.alarms) == 2


def test_a_learning_period_ends_what_stood_for_good_and_the_recent_days_begin_after_it(clogged):
    stale = clogged.sensitivity.handovers["a"]
    clogged.learn("a", clogged.now + 2 * DAY * ROW_S)
    clogged.run(2 * DAY, **CLOG)
    for handover in (b"", stale):
        memories = MachineMemories(clogged.file.with_name("pump"))
        assert not memories.changes_of("a", clogged.model.signature, handover).status.standing
    clogged.close(len(clogged.alarms), "normal")
    clogged.refit()
    clogged.learn("a", None)
    assert clogged.run(2 * DAY, **CLOG)[-1] is None
    clogged.run(3 * DAY, **CLOG, pressure=1.2)
    assert [cause for _, cause in clogged.ongoing] == ["pressure"] and clogged.alarms[-1].change


def test_a_machine_that_was_unlisted_for_a_moment_is_still_in_alarm(clogged):
    (machine,) = clogged.service._keeper._all_machines()
    machine.episodes.end(clogged.now)
    clogged.run(2, **CLOG)
    assert clogged.report.machines[0].state == "alarm"


def test_a_forgotten_machine_leaves_no_file_even_if_it_has_not_sent_since_a_restart(clogged):
    clogged.restart()
    clogged.sensitivity.memories.forget({"a"})
    assert not clogged.memory_files


def test_stray_names_push_out_no_machine_that_sends_and_what_is_kept_is_bounded(clogged, monkeypatch):
    monkeypatch.setattr(machine_memories, "MAX_SERIES", 3)
    clogged.run(8 * DAY, **CLOG)
    size = clogged.memory_files[0].stat().st_size
    for number in range(20):
        strays = table(clogged.row, 6 * HOUR, f"stray {number}")
        clogged.feed(pd.concat([strays, table(clogged.row, 6 * HOUR, **CLOG)]))
        clogged.row += 6 * HOUR
    clogged.sensitivity.memories.close()
    assert len(clogged.memory_files) == len(clogged.sensitivity.handovers) == 3
    assert max(file.stat().st_size for file in clogged.memory_files) < 1.2 * size < 20_000
    assert (1, "flow") in clogged.ongoing
