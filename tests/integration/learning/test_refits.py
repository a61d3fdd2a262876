"""What verdicts and learning periods do to a machine, with a node's real alarms, store, refits and exported model."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from bench.sums.replay import Replay
from msgspec.structs import replace

from fog_agent.shared.alarm_policy import AlarmPolicy
from fog_agent.shared.record_policy import RecordPolicy
from fog_agent.worker.alarms.verdicts import check_verdict
from fog_common.errors import Refused
from fog_common.identity.keyring import Keyring
from fog_common.wire.data.examples import OrderContent
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.verdicts import GivenVerdict, alarm_of
from fog_learning.models.baseline import MAX_TAUGHT_STATES
from fog_learning.sums.baseline.outputs import LongWindow
from foglearn.fleet.identities import Identities
from support.machines import hall, pump
from support.sensors import START

CYCLE = 120
CLOG, FAST, STOP = {"flow": 0.6}, {"speed": 1.3}, {"speed": 0.0}


class Hall(Replay):
    """Pumps that run for three quarters of each cycle, with ramps, or all the time."""

    def __init__(self, folder, names="a", cycles=True, rows=8 * CYCLE, **keys):
        self.names, self.cycles, self.row = names, cycles, 0
        super().__init__(folder, self._table(rows), **keys)

    def _table(self, count, **modes):
        rows, tables = self.row + np.arange(count), {}
        speed = np.interp(rows % CYCLE, [0, 10, 80, 90], [0, 1, 1, 0]) if self.cycles else np.ones(count)
        for name in self.names:
            mode = modes.get(name, {})
            table = pump(speed * mode.get("speed", 1), seed=[self.row, ord(name)])
            times = pd.to_datetime(START + rows, unit="s")
            tables[name] = table.assign(time=times, flow=table["flow"] * mode.get("flow", 1))
        self.row += count
        return hall(**tables)

    def run(self, count, **modes):
        """Return the machines that were in alarm in that time."""
        since = START + self.row + 5
        self.feed(self._table(count, **modes))
        return {each.machine.name for each in self.alarms if (each.ended_at or np.inf) > since}

    def settle(self):
        self.run(5 * CYCLE)
        return self

    def judge(self, verdict, number=0, **fields):
        number = number or len(self.alarms)
        assert self.close(number, verdict, **fields) == ""
        self.refit()
        return self.effect(number)

    def effect(self, number):
        return self.outcomes[number].effect, *map(alarm_of, self.outcomes[number].others)

    def lasting(self, machine=0):
        """Return the number of the alarm that the period has left to a person, or 0."""
        key = self.baselines.machines[machine].teaching.lasting
        return next((number for number, each in enumerate(self.alarms, 1) if each.key == key), 0)

    def grow(self, count, **modes):
        self.run(count, **modes)
        self.refit(follows_recordings=True)


@pytest.mark.parametrize(
    ("cycles", "speed", "seen"),
    [(False, 1.3, 20), (False, 0.5, 400), (True, 1.3, 20), (True, 1.6, 400), (True, 0.5, 25), (True, 0.7, 170)],
)
def test_one_verdict_ends_a_new_state_for_good_and_faults_still_alarm(tmp_path, cycles, speed, seen):
    plant, state = Hall(tmp_path, cycles=cycles), {"speed": speed}
    assert not plant.run(2 * CYCLE + 30) and plant.run(seen, a=state)
    assert plant.judge("normal") == ("learned",)
    assert not (plant.run(400, a=state) or plant.run(333) or plant.run(391, a=state) or plant.run(100))
    for fault in (CLOG, CLOG | state, STOP):
        plant.run(2 * CYCLE, a=fault)
        assert plant.run(CYCLE, a=fault)


@pytest.mark.parametrize(("cycles", "gain", "seen"), [(False, 0.06, 16), (False, 100, 200), (True, 0.001, 20)])
def test_a_quantity_is_still_watched_after_its_new_unit_was_called_normal(tmp_path, cycles, gain, seen):
    plant, unit = Hall(tmp_path, cycles=cycles), {"flow": gain}
    assert not plant.run(2 * CYCLE + 30) and plant.run(seen, a=unit)
    assert plant.judge("normal") == ("learned",) and not plant.run(3 * CYCLE, a=unit)
    assert plant.run(20, a={"flow": 0.65 * gain}) and plant.alarms[-1].ended_at is None


def test_a_verdict_changes_no_other_machine_and_can_be_taken_back(tmp_path):
    plant = Hall(tmp_path, "abc", cycles=False)
    plant.run(40, b=CLOG)
    plant.run(40, a=FAST, b=CLOG)
    before = plant.baselines
    plant.close(2, "normal")
    plant.restart()
    plant.refit()
    assert plant.run(40, a=FAST, b=CLOG, c=FAST) == {"b", "c"}
    assert [(each.machine.name, each.count) for each in plant.alarms] == [("b", 1), ("a", 1), ("c", 1)]
    assert (plant.baselines.fleet, plant.baselines.machines[1:]) == (before.fleet, before.machines[1:])
    first_at = plant.outcomes[2].at
    assert plant.judge(None, 2) == plant.judge("normal", 2, at=first_at) == ("ignored",)
    assert plant.baselines.states_of(1) == before.states_of(1)


@pytest.mark.parametrize("cycles", [False, True])
@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_calling_a_confirmed_fault_normal_is_a_conflict_until_one_verdict_goes(tmp_path, order, cycles):
    plant = Hall(tmp_path, cycles=cycles)
    for rows in (400, 150):
        plant.settle().run(rows, a=CLOG)
    plant.settle()
    for number in order:
        plant.judge({1: "fault", 2: "normal"}[number], number)
    assert (plant.effect(1), plant.effect(2)) == (("test",), ("conflict", 1)) and plant.run(CYCLE, a=CLOG)
    plant.judge(None, 1)
    assert plant.effect(2) == ("learned",)


@pytest.mark.parametrize("loss", ["erasure", "disk"])
def test_without_its_test_a_machine_waits_for_a_person_and_keeps_what_it_was_taught(tmp_path, loss):
    plant = Hall(tmp_path, cycles=False)
    for mode, verdict in ((CLOG, "fault"), (FAST, "normal")):
        plant.run(40, a=mode)
        plant.settle().judge(verdict)
    if loss == "erasure":
        plant.service.show("erase", OrderContent(episodes=(plant.alarms[0].key,)), plant.now)
    else:
        plant.store.file.unlink()
    plant.settle().run(40, a={"speed": 0.5})
    assert plant.judge("normal") == ("untested", 1)
    assert plant.judge("normal", force=True) == ("learned",) and plant.effect(1) == ("waived",)
    assert not plant.settle().run(40, a=FAST)


def test_a_confirmed_fault_is_still_a_test_after_a_year(tmp_path):
    plant = Hall(tmp_path, cycles=False)
    plant.run(40, a=CLOG)
    plant.settle().judge("fault")
    plant.row += 365 * 86_400
    plant.settle().run(40, a=CLOG)
    assert plant.judge("normal") == ("conflict", 1)


def test_a_verdict_that_arrives_late_covers_nothing_after_it(tmp_path):
    plant = Hall(tmp_path, cycles=False)
    plant.run(30, a=FAST)
    given_at = plant.now
    plant.run(6, a=FAST)
    plant.run(2000, a=FAST | CLOG)
    assert plant.judge("normal", at=given_at) == ("learned",)
    assert plant.run(30, a=FAST | CLOG) and len(plant.alarms) == 2
    assert not plant.settle().run(40, a=FAST)


@pytest.mark.parametrize(("verdict", "alarms_again"), [("expected", True), ("normal", False)])
def test_a_stop_alarms_again_unless_it_was_normal(tmp_path, verdict, alarms_again):
    plant = Hall(tmp_path).settle()
    assert plant.run(CYCLE, a=STOP)
    plant.judge(verdict)
    assert bool(plant.settle().run(4 * CYCLE, a=STOP)) == alarms_again


def test_a_closed_fault_is_a_new_alarm_once_it_has_faded_or_lasted_for_hours(tmp_path, monkeypatch):
    monkeypatch.setattr("fog_agent.worker.alarms.episodes.REMIND_AFTER_S", 900)
    plant, counts = Hall(tmp_path, cycles=False), []
    for flow, rows in ((0.5, 40), (0.5, 400), (0.5, 1000), (0.9, 400)):
        plant.run(rows, a={"flow": flow})
        counts.append(len(plant.alarms))
        plant.close(counts[-1], "fault")
    assert counts == [1, 1, 2, 3]


@pytest.mark.parametrize("mode", [CLOG, STOP], ids=["clog", "stop"])
@pytest.mark.parametrize("verdict", [None, "fault", "expected"])
def test_a_period_learns_all_but_what_its_review_rules_out(tmp_path, mode, verdict):
    plant = Hall(tmp_path, rows=40)
    plant.learn("a", START + 24 * CYCLE - 2)
    for rows in (80, CYCLE, 2 * CYCLE, 4 * CYCLE):
        plant.grow(rows)
    plant.restart()
    assert not plant.run(3 * CYCLE) and plant.run(3 * CYCLE, a=mode)
    plant.grow(10 * CYCLE)
    plant.learn("a", None)
    teaching = plant.baselines.machines[0].teaching
    assert teaching.is_complete and teaching.review == (plant.alarms[-1].key,)
    if verdict:
        plant.judge(verdict)
    assert not plant.run(3 * CYCLE) and bool(plant.run(4 * CYCLE, a=mode)) == bool(verdict)
    before = plant.baselines
    plant.refit(follows_recordings=True)
    assert plant.baselines == before


@pytest.mark.parametrize("speeds", [(1, 1.3), (1, 0, 1), (0, 1), (1, 1.3, 0.7)], ids=str)
def test_a_period_with_several_levels_learns_each_and_still_catches_a_clog(tmp_path, speeds):
    plant = Hall(tmp_path, cycles=False, rows=40)
    plant.learn("a", plant.now + 500 * len(speeds) - 2)
    for speed in speeds:
        plant.grow(500, a={"speed": speed})
    if lasting := plant.lasting():
        assert plant.judge("normal", lasting) == ("learned",)
    for speed in sorted({*speeds} - {0}):
        plant.run(20, a={"speed": speed})
        assert not plant.run(100, a={"speed": speed}) and plant.run(40, a={"speed": speed} | CLOG)


def test_an_alarm_of_the_version_that_ends_a_period_is_never_learned_unasked(tmp_path):
    plant = Hall(tmp_path, cycles=False, rows=200)
    plant.learn("a", plant.now + 298)
    plant.run(30, a=FAST)
    plant.grow(270)
    plant.run(40, a=CLOG)  # the settings still have the period
    plant.settle().judge("expected", 1)
    assert plant.run(40, a=CLOG)


def test_a_fault_that_a_period_has_learned_already_is_unlearned_as_a_whole(tmp_path):
    plant = Hall(tmp_path, cycles=False, rows=200)
    plant.learn("a", START + 10_000)
    plant.run(600, a=CLOG)
    plant.grow(400)
    assert not plant.run(600, a=CLOG)
    assert plant.judge("fault") == ("test",) and plant.run(40, a=CLOG)


@pytest.mark.parametrize(("cycles", "mode"), [(False, CLOG), (False, STOP), (True, CLOG), (True, STOP)], ids=str)
def test_a_period_leaves_a_change_that_lasts_to_a_person(tmp_path, cycles, mode):
    plant = Hall(tmp_path, cycles=cycles, rows=40)
    plant.learn("a", START + 26 * CYCLE)
    for rows in (80, CYCLE, 2 * CYCLE, 4 * CYCLE):
        plant.grow(rows)
    earlier = len(plant.alarms)
    for rows in (3 * CYCLE, 5 * CYCLE, 11 * CYCLE):
        plant.grow(rows, a=mode)
        plant.restart()
    plant.learn("a", None)
    assert plant.run(3 * CYCLE, a=mode) and plant.baselines.machines[0].teaching.is_complete
    assert plant.lasting() == len(plant.alarms) == earlier + 1
    assert not plant.settle().run(2 * CYCLE)


def test_a_pump_that_still_rests_at_night_has_not_come_back_from_its_clog(tmp_path):
    plant = Hall(tmp_path, cycles=False, rows=40)
    plant.learn("a", plant.now + 4 * 1500 - 2)
    for mode in ({}, {}, CLOG, CLOG):
        plant.grow(1000, a=mode)
        plant.grow(500, a=STOP)
    assert plant.lasting() and not plant.run(40, a=STOP) and plant.run(40, a=CLOG)


def test_a_short_remission_is_no_return(tmp_path):
    plant = Hall(tmp_path, cycles=False, rows=200)
    plant.learn("a", plant.now + 1000)
    for rows, mode in ((100, {}), (400, CLOG), (20, {})):
        plant.run(rows, a=mode)
    plant.grow(500, a=CLOG)
    assert plant.lasting() and plant.run(40, a=CLOG)


@pytest.mark.parametrize("correction", [None, "fault"])
@pytest.mark.parametrize("name", ["a", "c"], ids=["changed", "newcomer"])
def test_a_lasting_change_is_learned_on_a_verdict_and_until_that_is_corrected(tmp_path, name, correction):
    plant, fast = Hall(tmp_path, "ab", cycles=False), {name: FAST}
    plant.names = "".join(sorted({*"ab", name}))
    plant.learn(name, plant.now + 600)
    for rows in (100, 200, 310):
        plant.grow(rows, **fast)
    plant.learn(name, None)
    assert plant.run(40, **fast) == {name} and plant.lasting(plant.names.index(name)) == len(plant.alarms) == 1
    assert plant.judge("normal") == ("learned",) and not plant.run(300, **fast)
    assert plant.run(40, **{name: FAST | CLOG}) == {name}
    plant.judge(correction, 1)
    assert plant.run(400, **fast) == plant.run(40, **fast) == {name}


def test_a_new_machine_starts_from_the_fleet_and_a_repaired_one_starts_anew(tmp_path):
    plant = Hall(tmp_path, "ab", cycles=False)
    plant.run(40, a=FAST)
    plant.judge("normal")
    others = [plant.baselines.states_of(number) for number in (1, 2)]
    plant.names += "c"
    plant.learn("c", plant.now + 2000)
    plant.grow(60)
    assert not plant.baselines.machines[2].uses_own
    plant.grow(2000)
    assert len(plant.alarms) == 1 and plant.baselines.machines[2].teaching.is_complete
    assert [plant.baselines.states_of(number) for number in (1, 2)] == others
    repaired = {"speed": 0.8}
    plant.run(40, a=repaired)
    plant.learn("a", plant.now + 300)
    plant.grow(310, a=repaired)
    assert not plant.run(100, a=repaired) and plant.run(40, a=FAST, c=CLOG) == {"a", "c"}


def test_a_long_period_fits_its_room_and_still_knows_the_cycle(tmp_path):
    plant = Hall(tmp_path, rows=40, record=RecordPolicy(("pump",), max_mb=0.3))
    plant.learn("a", START + 90 * CYCLE)
    for _ in range(10):
        plant.run(9 * CYCLE)
        assert plant.store.periods()[0].size_bytes < 200_000
    plant.refit(follows_recordings=True)
    assert not plant.run(4 * CYCLE) and plant.run(3 * CYCLE, a=STOP)


def test_a_year_of_verdicts_leaves_disk_and_model_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr("fog_agent.shared.lesson_store.MAX_KEPT_VERDICTS", 8)
    plant, sizes = Hall(tmp_path, cycles=False), []
    plant.learn("a", plant.now + 1)
    plant.grow(40)
    plant.learn("a", None)
    for week in range(52):
        plant.row += 7 * 86_400
        plant.run(20)
        if plant.run(60, a={"speed": 1.3 ** (week + 1)}):
            plant.judge("normal")
        sizes.append(plant.store.file.stat().st_size)
    assert len(plant.outcomes) > 20 and len(plant.baselines.machines[0].taught) == MAX_TAUGHT_STATES
    assert sizes[-1] < 1.5 * sizes[10] and not plant.store.periods()


@pytest.mark.parametrize(
    ("keys", "fields", "problem"),
    [
        ({}, {"user": "bob"}, "add `bob` to"),
        ({}, {"episodes": ("gone",)}, "no evidence of this alarm"),
        ({"alarms": AlarmPolicy(0)}, {}, "evidence_days"),
        ({"withhold": ("own_model",)}, {}, "own_model"),
    ],
)
def test_a_node_says_why_it_learns_nothing(tmp_path, keys, fields, problem):
    plant = Hall(tmp_path, cycles=False, record=RecordPolicy(), **keys)
    plant.learn("a", plant.now + 10_000)
    plant.run(40, a=FAST)
    assert problem in plant.close(1, "normal", **fields) and plant.report.learning_problem
    assert not plant.store.machines("m")


def test_a_node_with_a_certificate_takes_only_what_a_labeller_has_signed_for_it(tmp_path):
    identities = Identities(tmp_path, "main")
    setup = replace(Hall(tmp_path).setup, identity=identities.issue("pi", "node"))
    given = GivenVerdict(alarm=1, model="m", episodes=("e",), verdict="fault", since=0, at=1, user="anna")

    def signed(name, kind, node="pi"):
        keys = Keyring.read(identities.issue(name, kind))
        return replace(given, certificate=keys.certificate, signature=keys.sign(given.bytes_to_sign(node)))

    check_verdict(setup, genuine := signed("anna", "operator"), ())
    others = signed("coordinator", "coordinator"), signed("bob", "operator"), signed("anna", "operator", "pi-2")
    for forged in (given, replace(genuine, verdict="normal"), replace(genuine, force=True), *others):
        with pytest.raises(Refused, match="has not signed"):
            check_verdict(setup, forged, ())
    with pytest.raises(Refused, match="revoked"):
        check_verdict(setup, genuine, ["anna"])


@pytest.mark.parametrize(("rows", "is_full"), [(560, True), (640, True), (1200, False)])
def test_the_long_window_stays_full_when_a_refit_adjusts_its_length(rows, is_full):
    old, new = (LongWindow(each, Windowing(10, 2), 1) for each in (600, rows))
    for step in range(401):
        old.add(step, np.full((1, 10), 3.0))
    new.take_over(old)
    assert all(new.add(step, np.full((1, 10), 3.0))[0] == pytest.approx(3) for step in range(20)) == is_full
