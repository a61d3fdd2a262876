"""A machine that several nodes name is watched by one, and moves when that one fails."""

from __future__ import annotations

import random
from collections import Counter
from itertools import combinations, groupby
from math import inf

import pytest
from msgspec.structs import replace

from fog_agent.worker.alarms.handovers import HeldHandovers
from fog_agent.worker.events.sensitivity import Sensitivity
from fog_common.wire.api.requests import CloseAlarms, ListMachines
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.serving.alarms import MAX_HANDOVER_BYTES
from fog_coordinator.placement.eligible import is_available
from fog_sim.faults import Fault, Schedule, random_schedule
from support import watched_fleet
from support.few import tiered_cases
from support.learning_fleet import CLOG, FAST, SLOW
from support.takeover_fleet import NODES, WINDOW_S, SharedLearningWorld, TakeoverWorld
from support.watched_fleet import PUMP_MODEL

QUIET = 0.1
FAULTS = ("kill_worker", "kill_agent", "power_loss", "stop", "cut", "black_hole", "half_open", "drain")
SETTLE_S = 45


@pytest.fixture
def world(monkeypatch, tmp_path):
    return TakeoverWorld(monkeypatch, tmp_path)


def stages(seen):
    return [watchers for watchers, _ in groupby(seen)]


def of_machines(world):
    return [alarm for alarm in world.alarms() if alarm.kind != "unreachable"]


def test_each_machine_has_one_node_and_the_others_stand_by(world):
    holders = world.holders()
    assert Counter(holders.values()) == dict.fromkeys(NODES, 2)
    assert world.states() == dict.fromkeys(holders, "normal") and not world.attention()
    assert all(sorted([each.node, *each.standby]) == [*NODES] for each in world.machines().values())
    assert {name: each.node for name, each in world.machines().items()} == holders


@pytest.mark.parametrize(
    ("profiles", "shares"),
    [
        ({"node_2": {"cores": 64}}, {"node-2": 6}),
        ({"node_3": {"named_sources": {}}}, {"node-1+node-3": 3, "node-2+node-3": 3}),
    ],
)
def test_a_strong_node_takes_more_and_one_that_names_no_machines_is_left_alone(monkeypatch, tmp_path, profiles, shares):
    assert Counter(TakeoverWorld(monkeypatch, tmp_path, **profiles).holders().values()) == shares


@pytest.mark.parametrize("fault", ["kill_agent", "power_loss", "black_hole"])
def test_a_machine_moves_once_with_its_settings_and_its_alarm_and_stays_when_its_node_is_back(world, fault):
    before = world.holders()
    victim = before["a"]
    other = next(name for name in before if before[name] == victim and name != "a")
    world.request("machines.set", machine=other, threshold=4)
    world.wait(10)
    world.plant.update({"a": 5.0, other: 2.0})
    world.request("alarms.silence", machine=other, duration_s=1000)
    world.wait(20)
    world.inject_fault(fault, victim, 120)
    seen = world.follow("a", 200)

    successor = seen[-1]
    assert successor in {*NODES} - {victim} and 2 + [successor in each for each in seen].index(True) <= 30 + WINDOW_S
    assert all(successor in each for each in seen[35:])
    assert {name for name, node in world.holders().items() if node != before[name]} == {"a", other}
    event = world.watching[world.holders()[other]].pumps.events[other]
    assert event["silenced"] and not event["anomaly"]
    (alarm,) = of_machines(world)
    assert (alarm.node, alarm.count, alarm.ended_at) == (successor, 1, None)
    assert world.told == [f"Alarm 1: {alarm.machine}", f"Alarm 2: {victim}"]
    world.plant["a"] = QUIET
    ended_at = world.kernel.now
    world.wait(8)
    assert world.alarms()[0].ended_at == pytest.approx(ended_at, abs=3)


@pytest.mark.parametrize("has_watched", [True, False])
def test_a_dead_node_is_one_message_and_one_end_wherever_its_machines_are(monkeypatch, tmp_path, has_watched):
    world = TakeoverWorld(monkeypatch, tmp_path, "a")
    victim = next(name for name in NODES if (name == world.holders()["a"]) == has_watched)
    world.inject(Schedule([Fault(0, "power_loss", victim, 200), Fault(90, "kill_coordinator", "", 5)]))
    world.wait(190)
    assert world.told == [f"Alarm 1: {victim}"] and world.states() == {"a": "normal"} and world.alarms("open")
    world.wait(360)
    assert world.told[1:] == [f"Alarm 1 has ended: {victim}"]


def test_a_node_that_is_drained_removed_or_soon_back_sends_no_message(world):
    world.inject_fault("kill_agent", NODES[0], 15)
    world.wait(60)
    for name in NODES[:2]:
        world.request("node.drain", node=name)
    world.wait(40)
    world.inject(Schedule([Fault(0, "power_loss", name, 1000) for name in NODES[:2]]))
    world.wait(70)
    world.request("node.rm", node=NODES[0])
    world.wait(60)
    assert not world.told and {*world.holders().values()} == {NODES[2]}


@pytest.mark.parametrize("fault", ["drain", "stop"])
def test_a_drain_leaves_no_gap(world, fault):
    victim = world.holders()["a"]
    world.inject_fault(fault, victim, 100)
    seen = world.follow("a", 40)
    assert all(seen) and seen[-1] in {*NODES} - {victim}
    assert world.watching[victim].service is None and not of_machines(world)


def test_a_closed_alarm_that_goes_on_after_a_move_is_not_told_again_but_a_much_later_one_is(world):
    world.plant["a"] = 5.0
    world.wait(10)
    world.request("alarms.close", alarms=[1], verdict="expected")
    world.inject_fault("power_loss", world.holders()["a"], 2000)
    world.wait(60)
    assert len(of_machines(world)) == len(world.told) - 1 == 1 and world.states()["a"] == "alarm"

    (last,) = {*NODES} - {world.holders()["a"]} - {name for name in NODES if not world.nodes[name].alive}
    world.watching[last].pumps.out_of_reach = {"a"}
    world.inject_fault("power_loss", world.holders()["a"], 2000)
    world.wait(600)
    world.watching[last].pumps.out_of_reach = set()
    world.wait(20)
    assert [alarm.open for alarm in world.alarms() if alarm.kind == "anomaly"] == [False, True]


def test_an_alarm_goes_on_in_record_and_events_until_the_new_nodes_long_window_has_filled(world):
    victim = world.holders()["a"]
    world.plant["a"] = 5.0
    world.wait(20)
    for name in {*NODES} - {victim}:
        world.watching[name].pumps.is_partial = True
    world.inject_fault("power_loss", victim, 1000)
    world.plant["a"] = QUIET  # the short window sees nothing
    world.wait(100)
    pumps = world.watching[world.holders()["a"]].pumps
    assert pumps.events["a"].items() >= {"partial": True, "anomaly": True}.items()
    assert sum(each["anomaly"] for each in pumps.events.values()) == 1
    assert {*world.states().values()} == {"partial"} and "alarm 1 goes on" in world.machines()["a"].reason
    pumps.is_partial = False
    world.wait(40)
    assert not pumps.events["a"]["anomaly"] and [bool(alarm.ended_at) for alarm in of_machines(world)] == [True]


def test_an_alarm_stays_in_its_deadband_and_counts_once_when_its_machine_moves_away_and_back(world):
    first = world.holders()["a"]
    world.plant["a"] = 5.0
    world.wait(20)
    world.plant["a"] = 0.8
    for drained in ({first}, {*NODES} - {first}):
        world.inject(Schedule([Fault(0, "drain", name, 60) for name in sorted(drained)]))
        world.wait(1000)
        assert world.states()["a"] == "alarm"
    assert [(each.node, each.count, each.ended_at) for each in world.alarms()] == [(first, 1, None)]


def test_a_verdict_goes_to_the_node_that_saw_the_fault_and_not_to_one_that_saw_it_fade(world):
    first = world.holders()["a"]
    world.plant["a"] = 5.0
    world.wait(20)
    world.plant["a"] = 0.8
    world.inject_fault("kill_agent", first, 60)
    world.wait(50)
    assert world.states()["a"] == "alarm" and world.holders()["a"] != first
    world.plant["a"] = QUIET
    world.wait(50)
    assert [(each.node, each.count, bool(each.ended_at)) for each in of_machines(world)] == [(first, 1, True)]


def test_a_node_that_has_lost_all_its_links_raises_no_alarm_for_machines_that_others_have_watched(world):
    victim = world.holders()["a"]
    world.watching[victim].pumps.out_of_reach = {*world.plant}
    world.inject_fault("black_hole", victim, 100)
    world.wait(96)
    world.watching[victim].pumps.out_of_reach = set()
    world.wait(100)
    assert not of_machines(world)


def test_the_last_node_that_names_the_machines_goes_on_without_an_alarm(world):
    for name in NODES[:2]:
        world.nodes[name].profile = replace(world.nodes[name].profile, named_sources={}, sources={})
        world.inject_fault("kill_agent", name, 3)
        world.wait(100)
    assert {*world.holders().values()} == {NODES[2]} and not world.alarms()


def test_two_nodes_that_watch_for_a_while_give_one_record_and_one_message(world):
    victim = world.holders()["a"]
    world.inject_fault("cut", victim, 200)
    world.wait(40)
    for _ in range(3):
        for world.plant["a"] in (5.0, QUIET):
            world.wait(10)
    assert len(world.watchers("a")) == 2
    world.request("alarms.close", alarms=[number := newest_alarm(world)], verdict="expected")
    world.wait(250)
    (alarm,) = of_machines(world)
    assert alarm.count == 3
    assert [title.split()[1] for title in world.told if victim not in title] == [f"{number}:", f"{number}"]
    assert len(world.watchers("a")) == 1 and victim not in world.watchers("a")


def test_a_machine_leaves_a_node_that_loses_it_but_not_one_whose_sensor_is_dead(world):
    before = world.holders()
    world.plant["b"] = None
    world.watching[before["a"]].pumps.out_of_reach = {"a"}
    world.wait(100)
    world.plant["b"] = QUIET
    world.wait(30)
    after = world.holders()
    assert after.pop("a") in {*NODES} - {before["a"]} and after.items() < before.items()
    assert before["a"] not in world.machines()["a"].standby and not world.alarms("open")


@pytest.mark.parametrize(("cores", "holders"), [(1, [*NODES]), (64, ["node-1"])])
def test_a_machine_leaves_a_node_that_is_too_slow_but_never_for_a_weaker_one_or_back(
    monkeypatch, tmp_path, cores, holders
):
    facts = {"node_1": {"cores": cores}, "node_2": {"cores": 1}, "node_3": {"cores": 1}}
    world, seen = TakeoverWorld(monkeypatch, tmp_path, "a", **facts), []
    for count in range(60):
        for name, (report,) in world.reports.items():
            world.reports[name] = (replace(report, answers=count, dropped=count),)
        seen += world.follow("a", 5)
    assert all(seen) and [each for each in stages(seen) if "+" not in each] == holders


def test_nothing_moves_without_the_coordinator_or_for_its_restart(world):
    before = world.holders()
    world.inject_fault("kill_coordinator", seconds=100)
    world.inject_fault("power_loss", before["a"], 1000)
    assert stages(world.follow("a", 90)) == [""]
    world.wait(45)
    assert all(node == before[name] for name, node in world.holders().items() if before[name] != before["a"])
    assert len(world.watchers("a")) == 1 and all(len(each.standby) == 1 for each in world.machines().values())


@pytest.mark.parametrize("fault", ["cut", "black_hole"])
def test_nothing_moves_if_all_nodes_are_cut_off_together(world, fault):
    before = world.holders()
    world.inject(Schedule([Fault(place, fault, name, 40 + 2 * place) for place, name in enumerate(NODES)]))
    assert stages(world.follow("a", 150)) == [before["a"]] and world.holders() == before


def test_a_metered_node_gets_machines_only_if_no_other_can_have_them(world):
    first, second, metered = NODES
    world.request("node.set", node=metered, link="metered")
    world.inject_fault("power_loss", first, 1000)
    world.wait(40)
    assert Counter(world.holders().values()) == {second: 4, metered: 2}
    world.inject_fault("power_loss", second, 1000)
    world.wait(40)
    assert {*world.holders().values()} == {metered} and not any(each.standby for each in world.machines().values())


def node_of(world, machine):
    return world.coordinator.ask(ListMachines(machine)).machines[0].node


def newest_alarm(world):
    return max(each.number for each in world.alarms() if each.kind == "anomaly")


def test_a_machine_is_recorded_once_and_each_nodes_verdict_keeps_what_the_other_has_taught(monkeypatch, tmp_path):
    world = SharedLearningWorld(monkeypatch, tmp_path)
    world.watch()
    world.run_until(lambda: world.watch_status.state == "learning")
    assert sum(bool(node.profile.recordings) for node in world.nodes.values()) == 1
    world.wait(200)
    first = node_of(world, "a")
    world.inject_fault("drain", first, 30)
    world.run_until(lambda: world.watch_status.state == "watching")
    second = node_of(world, "a")
    assert second != first and not world.run_pumps(30)

    assert world.run_pumps(40, a=FAST) == {"a"} and world.judge(newest_alarm(world), "normal").effect == "learned"
    world.run_pumps(400)
    assert world.run_pumps(40, a=SLOW) == {"a"}
    slow = newest_alarm(world)
    world.run_pumps(400)
    world.inject_fault("power_loss", second, 60)
    world.run_pumps(90)
    assert world.run_pumps(40, a={"speed": 2.0}) == {"a"} and node_of(world, "a") == first

    world.refits.clear()
    world.coordinator.ask(CloseAlarms((slow, latest := newest_alarm(world)), "normal"))
    world.run_until(lambda: {world.alarm(number).effect for number in (slow, latest)} == {"learned"})
    assert sorted(world.refits) == [[name] for name in NODES[:2]]
    assert [world.run_pumps(40, a=mode) for mode in ({"speed": 2.0}, FAST, SLOW, CLOG)] == [set(), set(), set(), {"a"}]


def test_what_stands_stays_one_alarm_through_restarts_and_takeovers_and_so_does_its_release(monkeypatch, tmp_path):
    monkeypatch.setattr(watched_fleet, "PUMP_MODEL", replace(PUMP_MODEL, baselines=Baselines(day_rows=42)))
    world, said, apply = TakeoverWorld(monkeypatch, tmp_path, "a"), set(), Sensitivity.apply
    monkeypatch.setattr(Sensitivity, "apply", lambda *all: (apply(*all), said.add(all[1].fields["anomaly"])))

    def run(score, seconds):
        world.plant["a"] = score
        world.wait(seconds)
        return [(each.count, each.ended_at is None) for each in of_machines(world)]

    assert run(5.0, 130) == [(1, True)]
    said.clear()
    for fault, seconds in [("kill_agent", 4), ("kill_worker", 0), ("power_loss", 50)]:
        world.watching[holder := world.holders()["a"]].stops_cleanly = fault == "kill_agent"
        world.inject_fault(fault, holder, seconds)
        assert run(5.0, 40) == [(1, True)] and world.states() == {"a": "alarm"}
        assert (world.holders()["a"] == holder) == (fault != "power_loss")
    assert run(90.0, 6) == [(1, True), (1, True)] and run(5.0, 30) == [(1, True), (1, False)] and said == {True}
    titles = [f"Alarm {each.number}: {world.site}/a" for each in of_machines(world)]
    assert [title for title in world.told if title.endswith("/a")] == titles

    world.request("alarms.release", alarms=[1])
    assert run(5.0, 30) == [(1, False)] * 2
    said.clear()
    world.inject_fault("power_loss", world.holders()["a"], 1000)
    assert run(5.0, 50) == [(1, False)] * 2 and said == {False} and world.states()["a"] != "alarm"


def test_a_metered_node_gets_the_newest_version_when_it_takes_a_machine_over(monkeypatch, tmp_path):
    world = SharedLearningWorld(monkeypatch, tmp_path).learned()
    first = node_of(world, "a")
    (second,) = {*NODES[:2]} - {first}
    world.request("node.set", node=second, link="metered")
    assert world.run_pumps(40, a=FAST) == {"a"} and world.judge(newest_alarm(world), "normal").effect == "learned"
    assert world.watching[second].pumps.version < world.watch_status.version
    world.inject_fault("power_loss", first, 1000)
    assert not world.run_pumps(90, a=FAST) and world.watching[second].pumps.version == world.watch_status.version


@pytest.mark.parametrize("seed", tiered_cases(range(1000), 1, 10))
def test_no_machine_stays_unwatched_or_watched_twice(world, seed):
    """Faults last for up to two minutes, so most checks fall into some of them."""
    rng, began_at = random.Random(seed), world.kernel.now
    kinds = (*FAULTS, "kill_coordinator", "restart_broker")
    faults = random_schedule(
        seed, NODES, horizon_s=200, faults=rng.randint(2, 6), max_duration_s=120, kinds=kinds
    ).faults
    world.inject(Schedule(faults))
    changes = [at for each in faults for at in (each.at, each.at + each.seconds)]
    losses = {rng.randrange(200): (rng.choice(NODES), set(rng.sample([*world.plant], rng.randint(0, 6)))) for _ in "12"}
    changes += losses
    world.plant["a"], online, checks = 5.0, set(), 0
    for second in range(int(max(changes)) + 3 * SETTLE_S):
        world.kernel.run(began_at + second)
        if second in losses:
            node, world.watching[node].pumps.out_of_reach = losses[second]
        core = world.coordinator.core
        now_online = {name for name in NODES if core and is_available(core.node_table.get(name))}
        changes += [second] * bool(now_online - online)  # a reconnection or the end of a drain may come late
        online = now_online
        active = [each for each in faults if each.at <= second <= each.at + each.seconds]
        if any(0 <= second - at < SETTLE_S for at in changes) or not all(each.node for each in active):
            continue
        reached = online - {each.node for each in active if each.kind != "kill_worker"}
        for machine in world.plant:
            able = [name for name in reached if machine not in world.watching[name].pumps.out_of_reach]
            watchers = online.intersection(world.watchers(machine))
            assert len(watchers) == 1 or not (able or watchers), (second, machine, watchers, faults, losses)
            checks += 1

    assert checks and online == {*NODES} and all(len(world.watchers(name)) == 1 for name in world.plant)
    assert [(alarm.count, alarm.ended_at) for alarm in world.alarms() if alarm.kind == "anomaly"] == [(1, None)]
    assert [alarm.kind for alarm in world.alarms("open")] == ["anomaly"]


@pytest.mark.parametrize("seed", tiered_cases(range(3, 200), 1, 5))
def test_each_fault_has_one_alarm_however_often_its_machine_moves(monkeypatch, tmp_path, seed):
    """Each alarm is closed soon after it has ended, while its node may be away."""
    world, rng = TakeoverWorld(monkeypatch, tmp_path, "a", node_3={"named_sources": {}}), random.Random(seed)
    world.watching["node-3"].pumps.out_of_reach = {"a"}
    faults = random_schedule(seed, NODES[:2], horizon_s=900, faults=14, max_duration_s=70, kinds=FAULTS).faults
    world.inject(Schedule(faults))
    for _ in range(6):
        world.plant["a"] = 5.0
        world.wait(rng.randrange(40, 120))
        world.plant["a"] = QUIET
        world.wait(rng.randrange(10, 60))
        for alarm in world.alarms("open"):
            if alarm.kind == "anomaly" and alarm.ended_at:
                world.request("alarms.close", alarms=[alarm.number], verdict="expected")
        world.wait(rng.randrange(2, 30))
    world.wait(200)

    alarms = [alarm for alarm in world.alarms() if alarm.kind == "anomaly"]
    assert alarms and all(alarm.ended_at for alarm in alarms)
    assert not [alarm for alarm in alarms if alarm.ended_at > (alarm.closed_at or inf)], "a verdict hides a later fault"
    for one, later in combinations(alarms, 2):
        overlap_s = min(one.ended_at, later.ended_at) - max(one.started_at, later.started_at)
        assert overlap_s <= WINDOW_S or later.ended_at > (one.closed_at or inf), (one, later, faults)


def test_a_handover_waits_on_the_other_nodes_through_restarts_and_travels_only_when_it_changes(world, monkeypatch):
    carried, take = [], HeldHandovers.take
    monkeypatch.setattr(HeldHandovers, "take", lambda self, got, *rest: (carried.extend(got), take(self, got, *rest)))

    def offer(node, **handovers):
        world.watching[node].pumps.sensitivity.memories.handovers = handovers
        world.wait(30)

    def held(machine):
        by_node = {name: each.pumps.sensitivity.by_series.get(machine) for name, each in world.watching.items()}
        return {name: each.handover for name, each in by_node.items() if each and each.handover}

    holders, large = world.holders(), random.randbytes(150_000)
    first = holders["a"]
    second, third = others = sorted({*NODES} - {first})
    own, foreign = (next(name for name in "bcdef" if (holders[name] == first) == is_own) for is_own in (True, False))
    offer(first, a=large, **{own: bytes(MAX_HANDOVER_BYTES + 1), foreign: b"stale"})
    assert (held("a"), held(own), held(foreign)) == (dict.fromkeys(others, large), {}, {})
    world.inject_fault("kill_coordinator")
    world.inject_fault("kill_agent", second)
    world.wait(45)
    assert held("a") == dict.fromkeys(others, large) and len(carried) == 3  # one request and two copies

    world.inject_fault("power_loss", first, 70)
    world.wait(35)
    offer(successor := world.holders()["a"], a=b"newer")
    world.wait(30)
    assert held("a") == {first: b"newer", second: b"newer", third: b"newer", successor: large}
