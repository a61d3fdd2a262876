"""What is not seen is not called normal."""

import pytest

from fog_agent.sources.base import Example, MachineHealth, SensorHealth
from fog_agent.worker.events.blind_spots import BlindRun, KnownMachines
from fog_agent.worker.events.changes import ChangeFilter
from support.events import DETECTOR, LIVE, answer, open_publisher


@pytest.mark.parametrize(("is_video", "live_frames"), [(False, 2), (True, 4)])
def test_pictures_of_nothing_fail_a_source_until_it_sees_again(is_video, live_frames):
    run, states = BlindRun(is_video), []
    for number in range(7):
        run.follow(Example(0, number / 2, ("pixels",), problem="black" * (number < 6)))
        states.append(run.added_to(LIVE).state)
    assert states == ["live"] * live_frames + ["failed"] * (6 - live_frames) + ["live"]
    assert run.added_to(LIVE).faults == {"no_picture": 6}


def test_blind_frames_are_one_event_once_they_have_lasted_and_clear_the_state():
    changes, events = ChangeFilter(2), []
    for number, is_blind in enumerate(map(int, "00010111110000")):
        events += filter(None, [changes.event(answer(number)._replace(is_blind=is_blind))])
        assert bool(changes.current()) == (2 <= number < 7 or number >= 12)
    assert [event.id for event in events] == ["a-2", "a-7", "a-12"]


@pytest.mark.parametrize("hold_s", [None, 0])
def test_each_unusable_photo_is_an_event_and_clears_the_state(hold_s):
    changes = ChangeFilter(hold_s)
    unusable = answer(1)._replace(fields={"file": "a.jpg", "warning": "it is empty"}, is_blind=True)
    assert all(map(changes.event, [answer(0), unusable, unusable])) and not changes.current()


@pytest.mark.parametrize("are_named", [False, True])
def test_a_machine_is_missed_after_a_restart_and_named_to_the_fleet_only_by_its_owners_name(tmp_path, are_named):
    def health(*names):
        return SensorHealth(state="live", machines=dict.fromkeys(names, MachineHealth("live")))

    KnownMachines(tmp_path / "m.json").remember(health("saw", "drill"))
    known = KnownMachines(tmp_path / "m.json", are_named)
    problem = known.added_to(health("saw")).problem
    assert "1 of its 2 machines" in problem and ("drill" in problem) == are_named
    assert not known.added_to(health("saw", "drill")).problem


def test_a_machine_that_is_missed_does_not_hide_the_problem_of_the_source():
    health = SensorHealth(state="live", problem="a flood", machines={"saw": MachineHealth("live")})
    assert KnownMachines().added_to(health, ["drill"]).problem.startswith("a flood; no answer for 1 of its 2")


def test_the_only_machine_that_is_back_after_a_restart_raises_its_alarm(tmp_path):
    publisher, events = open_publisher(1, tmp_path, hold_s=2), []  # it is never started
    health = SensorHealth(state="live", machines=dict.fromkeys("ab", MachineHealth("connecting")))
    for number in range(5):
        publisher.set_status(health, None, 3, DETECTOR)
        events += publisher.add([answer(number, anomaly=True)])
    publisher.close()
    assert [event.id for event in events] == ["a-2"]
