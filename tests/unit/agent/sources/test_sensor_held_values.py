"""A value that is only held, because its field was renamed or its link has failed, gives no answer."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from fog_common.wire.data.windows import Windowing
from support.sensors import FakeSensor, signature_of

WINDOWS = Windowing(40, 2, "time", period=0.25, resampled=True)
MODEL = signature_of("flow", "temp", windows=WINDOWS)
MAX_HELD_ROWS = 6


class Pump(FakeSensor):
    """Sends four noisy readings a second, in one message or on a topic for each quantity."""

    def __init__(self, model=MODEL, in_one_message=False):
        super().__init__(model)
        self.in_one_message, self.rng = in_one_message, Random(1)

    def run(self, seconds, names=("flow", "temp"), loss=0.0, **fixed):
        for _ in range(4 * seconds):
            self.wait(0.25)
            values = {name: 1 + self.rng.random() for name in names if self.rng.random() >= loss} | fixed
            for message in [("p", values)] if self.in_one_message else [(f"p/{n}", values[n]) for n in values]:
                self.send(*message)

    def lose_broker(self, seconds):
        self.now += seconds
        self.state.on_reconnected(self.now, seconds)

    @property
    def held_rows(self):
        """The most rows with one value that a window has had."""
        return max(max(map(row.count, row)) for window in self.inputs for row in window)


@pytest.mark.parametrize("in_one_message", [False, True])
@pytest.mark.parametrize("windows", [WINDOWS, replace(WINDOWS, gap=600.0), Windowing(40, 2, "time", period=0.25), None])
@pytest.mark.parametrize("names", [("flow", "oil"), ("rate", "oil")])
def test_a_renamed_field_stops_the_answers_and_the_reason_has_its_new_name(windows, in_one_message, names):
    pump = Pump(signature_of("flow", "temp", windows=windows), in_one_message)
    pump.run(30, rssi=-60)
    pump.run(2, names, rssi=-60)
    answers = len(pump.examples)
    pump.run(30, names, rssi=-60)
    assert (pump.status, len(pump.examples)) == ("silent", answers)
    assert "oil" in pump.problem and "has come instead" in pump.problem and "rssi" not in pump.problem
    pump.run(15)
    assert pump.status == "live" and (windows is None or pump.held_rows <= MAX_HELD_ROWS)


def test_a_field_that_was_renamed_before_the_start_is_named_too():
    sensor = FakeSensor(MODEL, "p/{machine}")
    for _ in range(5):
        sensor.send("p/a", {"flow": 1, "temp": 2}, after_s=1)
        sensor.send("p/b", {"flow": 1, "oil": 2})
    assert "no number for temp, but sends oil" in sensor.state.machines(sensor.now)["b"].problem


@pytest.mark.parametrize("in_one_message", [False, True])
@pytest.mark.parametrize("loss", [0.0, 0.03])
@pytest.mark.parametrize("goes_on", [{"names": ["flow"]}, {"names": ["flow"], "temp": "unavailable"}, {"names": []}])
@pytest.mark.parametrize("seconds", [5, 100])
def test_no_window_has_the_held_values_of_a_link_that_failed(goes_on, seconds, loss, in_one_message):
    pump = Pump(in_one_message=in_one_message)
    pump.run(40, loss=loss)
    pump.run(seconds, **goes_on)
    assert seconds < 10 or pump.status == "silent"
    pump.run(15)
    assert pump.status == "live" and pump.held_rows <= MAX_HELD_ROWS


def test_a_closed_valve_does_not_excuse_a_quantity_that_has_stopped():
    pump = Pump(signature_of("flow", "temp", "valve", windows=WINDOWS))
    pump.send("p/valve", 0)
    pump.run(30)
    pump.run(20, ["flow"])
    assert max(temp.count(temp[-1]) for _, temp, _ in pump.inputs) <= MAX_HELD_ROWS


def test_a_slow_noisy_quantity_is_missed_before_it_has_had_sixty_readings():
    sensor, rng = FakeSensor(signature_of("flow", "temp", windows=replace(WINDOWS, length=8, period=60.0))), Random(1)
    for minute in range(45):
        sensor.send("p/flow", rng.random(), after_s=60)
        if minute < 30:
            sensor.send("p/temp", rng.random())
    assert sensor.status == "silent" and sensor.problem.startswith("temp on p/temp has gone quiet")


@pytest.mark.parametrize(("gap", "has_flat_windows"), [(0.0, False), (600.0, True)])
def test_a_busy_machine_without_a_timer_may_be_steady_only_for_a_gap_that_the_job_has_set(gap, has_flat_windows):
    sensor, rng = FakeSensor(signature_of("a", windows=replace(WINDOWS, period=2.0, gap=gap))), Random(1)
    for _ in range(100):
        sensor.send("p/a", 1 + rng.random(), after_s=rng.uniform(0.5, 5))
    sensor.wait(100)
    assert (len(set(sensor.inputs[-1][0])) < 20) == has_flat_windows == (sensor.status == "live")


@pytest.mark.parametrize("seconds", [5, 100])
def test_no_window_has_values_that_were_held_while_the_broker_was_away(seconds):
    pump = Pump()
    pump.run(30)
    pump.lose_broker(seconds)
    pump.run(15)
    assert pump.status == "live" and pump.held_rows <= MAX_HELD_ROWS
    assert any(each.spans_restart for each in pump.examples) == (seconds == 5)


@pytest.mark.parametrize("windows", [WINDOWS, None])
@pytest.mark.parametrize(
    ("seconds", "is_retained", "state"), [(5, False, "live"), (90, True, "live"), (90, False, "silent")]
)
def test_a_change_may_have_been_lost_in_a_long_outage_of_the_broker(windows, seconds, is_retained, state):
    pump = Pump(signature_of("flow", "valve", windows=windows))
    pump.send("p/valve", 1)
    pump.run(30, ["flow"])
    pump.lose_broker(seconds)
    if is_retained:
        pump.send("p/valve", 1, retain=True)
    pump.run(30, ["flow"])
    assert pump.status == state and (state == "live" or pump.problem.startswith("valve on p/valve may have changed"))
    pump.send("p/valve", 0)
    pump.run(15, ["flow"])
    assert pump.status == "live"


def test_the_retained_value_of_a_dead_quantity_does_not_hide_it_after_a_restart():
    pump = Pump()
    pump.run(30)
    pump.run(20, ["flow"])
    pump.restart(MODEL)
    pump.examples.clear()
    pump.send("p/temp", 1.5, retain=True)
    pump.run(30, ["flow"])
    assert (pump.examples, pump.problem.partition(",")[0]) == ([], "temp on p/temp has gone quiet")


def test_a_new_field_does_not_replace_a_quantity_that_reports_only_changes():
    pump = Pump(signature_of("flow", "valve", windows=WINDOWS))
    for number, seconds in enumerate([1, 4, 2, 7, 1, 3, 9, 2, 5, 1, 6, 3]):
        pump.send("p/valve", 1 + number % 2)
        pump.run(seconds, ["flow"])
    for _ in range(5):
        pump.run(60, ["flow"])
        pump.send("p/battery", 90)
        assert pump.status == "live"
