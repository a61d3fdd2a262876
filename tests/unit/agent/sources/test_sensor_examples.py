"""The windows and rows that a model gets from a sensor, and the source's state meanwhile."""

from __future__ import annotations

import math
import random

import pytest
from msgspec.structs import replace

from fog_agent.sources.sensor.examples import MAX_SERIES
from fog_agent.sources.sensor.messages import Message
from fog_common.wire.data.conventions import TableConventions
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import ServedColumn, TensorSpec
from fog_learning.serving.inference.arrays import tensor_array
from support.sensors import START, FakeSensor, signature_of

EVEN = Windowing(3, 1, "time", period=1.0)
RESAMPLED = Windowing(3, 1, "time", period=1.0, resampled=True)


def send_rows(sensor, numbers, period_s=1.0):
    for number in numbers:
        sensor.send("p", {"a": number, "b": -number}, after_s=period_s)


def window(*numbers):
    return [list(numbers), [-number for number in numbers]]


def test_network_jitter_leaves_no_gap_in_evenly_spaced_rows():
    rng = random.Random(0)
    sensor = FakeSensor(signature_of("a", "b", windows=Windowing(50, 50, "time", period=0.02)))
    start = sensor.now
    for number in range(2000):
        delay_s = rng.choice([0.002] * 30 + [0.05, 0.4])
        sensor.send("p/a", number, after_s=max(0, start + number * 0.02 + delay_s - sensor.now))
        sensor.send("p/b", -number)
    assert sensor.inputs == [window(*range(first, first + 50)) for first in range(0, 2000, 50)]
    assert (sensor.faults, sensor.status) == ({}, "live")


def test_rows_find_their_beginning_if_listening_begins_in_the_middle_of_one():
    sensor = FakeSensor(signature_of("a", "b", windows=EVEN))
    sensor.send("p/b", 0)
    for number in (1, 2, 3):
        sensor.send("p/a", number, after_s=0.9)
        sensor.send("p/b", -number, after_s=0.1)
    assert (sensor.inputs, sensor.faults) == ([window(1, 2, 3)], {})


@pytest.mark.parametrize(
    ("payload", "after_s", "fault"),
    [
        ({"a": 9}, 1, "missing_field"),
        ({"a": 9, "b": None}, 1, "missing_value"),
        ({"a": 9, "b": -999}, 1, "missing_value"),
        ({"a": 9, "b": "error"}, 1, "not_a_number"),
        ("", 5, "gap"),
    ],
)
def test_no_window_spans_a_bad_row(payload, after_s, fault):
    sensor = FakeSensor(signature_of("a", "b", windows=EVEN, conventions=TableConventions(missing=("-999",))))
    send_rows(sensor, [1, 2])
    sensor.send("p", payload, after_s)
    send_rows(sensor, [3, 4, 5])
    assert (sensor.inputs, sensor.faults) == ([window(3, 4, 5)], {fault: 1})


@pytest.mark.parametrize("period_s", [0.25, 5.0])
def test_rows_at_another_rate_get_no_answers_until_it_is_right(period_s):
    sensor = FakeSensor(signature_of("a", "b", windows=EVEN))
    send_rows(sensor, range(50), period_s)
    sensor.examples.clear()
    send_rows(sensor, range(50), period_s)
    assert not sensor.examples and sensor.status != "live"
    assert f"every {period_s:g} s, but the model was trained on one every 1 s" in sensor.problem
    send_rows(sensor, range(50))
    assert sensor.status == "live"


def test_a_model_whose_table_had_times_in_milliseconds_is_fed():
    sensor = FakeSensor(signature_of("a", "b", windows=replace(EVEN, period=1000.0)))
    send_rows(sensor, range(60))
    assert (len(sensor.examples), sensor.faults) == (58, {})
    sensor.wait(10)
    assert sensor.status == "silent"


def test_a_resampled_model_is_answered_while_nothing_changes_but_not_for_ever():
    sensor = FakeSensor(signature_of("a", "b", windows=RESAMPLED))
    send_rows(sensor, [1], 0.5)
    sensor.wait(5)
    assert (sensor.inputs, sensor.status) == ([window(1, 1, 1)] * 3, "live")
    sensor.wait(15)
    assert [example.time - START for example in sensor.examples] == list(range(3, 11))
    assert (sensor.status, sensor.problem) == ("silent", "no more readings are coming; check the sensor")


@pytest.mark.parametrize("windows", [RESAMPLED, None])
def test_retained_values_complete_new_readings_but_give_nothing_alone(windows):
    sensor = FakeSensor(signature_of("a", "b", windows=windows))
    sensor.send("p/a", 7, retain=True)
    sensor.send("p/b", -1, retain=True)
    sensor.wait(30.5)
    assert (sensor.examples, sensor.status) == ([], "connecting")
    assert "only retained values" in sensor.problem
    sensor.send("p/a", 1)
    sensor.wait(3)
    assert sensor.inputs == [window(1, 1, 1) if windows else [1, -1]]


def test_the_values_of_an_offline_device_are_not_held():
    sensor = FakeSensor(signature_of("a", "b", windows=RESAMPLED))
    sensor.send("p/two/b", -1, retain=True)
    for _ in range(5):
        sensor.send("p/one/a", 1, after_s=1)
    sensor.send("p/two/status", "offline")
    sensor.examples.clear()
    for _ in range(5):
        sensor.send("p/one/a", 1, after_s=1)
    assert (sensor.examples, sensor.status) == ([], "silent")
    assert "p/two is reported as offline" in sensor.problem
    sensor.send("p/two/status", "online")
    for _ in range(5):
        sensor.send("p/one/a", 1, after_s=1)
    assert sensor.status == "live"


@pytest.mark.parametrize(("repeats_values", "state"), [(False, "live"), (True, "silent")])
def test_a_quiet_quantity_is_named_and_stops_the_answers_unless_it_reports_only_changes(repeats_values, state):
    sensor = FakeSensor(signature_of("a", "b", windows=RESAMPLED))
    for number in range(40):
        sensor.send("p/a", number, after_s=1)
        if number < 20:
            sensor.send("p/b", 0 if repeats_values else number)
    assert (sensor.faults, sensor.status) == ({"quiet_quantity": 1}, state)
    assert sensor.state.faults.last.startswith("b on p/b has been quiet for 10")


@pytest.mark.parametrize("windows", [RESAMPLED, None])
@pytest.mark.parametrize("in_one_message", [False, True])
def test_a_noisy_quantity_on_a_timer_is_not_held_for_ever(windows, in_one_message):
    rng = random.Random(0)
    sensor = FakeSensor(signature_of("a", "b", windows=windows))
    for number in range(200):
        values = {name: rng.random() for name in ("a" if 100 <= number < 150 else "ab")}
        sensor.wait(rng.uniform(0.9, 1.1))
        for message in [("p", values)] if in_one_message else [(f"p/{name}", values[name]) for name in values]:
            sensor.send(*message)
        if number == 149:
            assert sensor.status == "silent" and sensor.problem.startswith("b on p")
    assert sensor.status == "live"


@pytest.mark.parametrize(("pauses_s", "last_value"), [((1.0, 1.0), 0), ((0.05, 0.3), 0), ((0.05, 0.3), 7)])
def test_a_machine_that_stops_and_reports_only_changes_is_not_taken_for_a_dead_sensor(pauses_s, last_value):
    rng = random.Random(0)
    sensor = FakeSensor(signature_of("flow", "heat", windows=RESAMPLED))
    for number in range(400):
        sensor.wait(rng.uniform(*pauses_s))
        sensor.send("p/heat", rng.random())
        if number <= 100:
            sensor.send("p/flow", last_value if number == 100 else 10 + rng.random())
    assert (sensor.status, sensor.faults) == ("live", {"quiet_quantity": 1})


@pytest.mark.parametrize("in_one_message", [False, True])
@pytest.mark.parametrize(("readings", "has_repeats"), [(20, True), (100, False)])
def test_a_sensor_on_a_timer_that_falls_silent_gives_no_flat_window(readings, has_repeats, in_one_message):
    rng = random.Random(0)
    sensor = FakeSensor(signature_of("a", "b", windows=replace(RESAMPLED, length=6)))
    for _ in range(readings):
        values = {"a": rng.random(), "b": 1 if has_repeats else rng.random()}
        sensor.wait(1)
        for message in [("p", values)] if in_one_message else [(f"p/{name}", values[name]) for name in values]:
            sensor.send(*message)
    sensor.wait(20)
    assert sensor.status == "silent"
    assert min(len(set(a)) for a, _ in sensor.inputs) >= 3


@pytest.mark.parametrize(("last_value", "gap"), [(0, 0.0), (7, 600.0)])
def test_the_model_sees_a_standstill_of_a_sensor_that_has_changed_steadily(last_value, gap):
    sensor = FakeSensor(signature_of("a", windows=replace(RESAMPLED, length=6, gap=gap)))
    for value in [*range(100, 200), last_value]:
        sensor.send("p/a", value, after_s=1)
    sensor.wait(9)
    assert sensor.inputs[-1] == [[last_value] * 6]


def test_a_source_that_has_handed_its_machine_over_misses_no_quantity():
    sensor = FakeSensor(signature_of("a", "b", windows=RESAMPLED))
    send_rows(sensor, range(5))
    sensor.state.drop_windows({""})
    assert sensor.problem == "waiting for the next reading"


def test_a_device_that_sends_all_values_on_any_change_may_be_steady_for_the_gap():
    rng = random.Random(0)
    sensor = FakeSensor(signature_of("a", "b", windows=replace(RESAMPLED, gap=600.0)))
    for number in range(100):
        sensor.send("p", {"a": number, "b": 1}, after_s=rng.uniform(0.5, 5))
    sensor.wait(500)
    assert sensor.status == "live"
    sensor.wait(200)
    assert sensor.status == "silent"


@pytest.mark.parametrize(("windows", "outage_s"), [(Windowing(3, 1), 600), (EVEN, 1)])
def test_no_window_of_even_rows_spans_a_restart_of_the_broker(windows, outage_s):
    sensor = FakeSensor(signature_of("a", "b", windows=windows))
    send_rows(sensor, [1, 2])
    sensor.now += outage_s
    sensor.state.on_reconnected(sensor.now, outage_s)
    send_rows(sensor, [4, 5, 6])
    assert sensor.inputs == [window(4, 5, 6)]


@pytest.mark.parametrize("windows", [EVEN, replace(RESAMPLED, gap=86_400.0)])
@pytest.mark.parametrize("jump_s", [3600, -3600, 50 * 365 * 86_400])
@pytest.mark.parametrize("clock", ["sensor", "node"])
def test_a_clock_that_jumps_restarts_the_series(windows, jump_s, clock):
    sensor = FakeSensor(signature_of("a", windows=windows), time="t" if clock == "sensor" else "")
    for number in range(1, 41):
        if number == 21 and clock == "node":
            sensor.offset += jump_s
        sensor.send("p", {"t": START + number + jump_s * (number > 20), "a": number}, after_s=1)
    assert (sensor.faults, sensor.status) == ({"clock_jump": 1}, "live")
    assert 34 <= len(sensor.examples) <= 36
    assert not any(min(values) <= 20 < max(values) for (values,) in sensor.inputs)
    assert sensor.examples[-1].time == pytest.approx(START + 40 + jump_s, abs=1)


def test_a_leap_in_a_replay_makes_no_flood_of_rows():
    sensor = FakeSensor(signature_of("a", windows=replace(RESAMPLED, gap=1e6)), time="t")
    for second in (0, 1, 2, 3, 500_000, 500_001, 500_002, 500_003):
        sensor.send("p", {"t": START + second, "a": second})
    assert sensor.inputs == [[[0, 1, 2]], [[500_000, 500_001, 500_002]]]


def test_batches_are_not_overtaken_by_held_values():
    sensor = FakeSensor(signature_of("a", windows=replace(RESAMPLED, step=3, gap=600.0)), time="t")
    for first in range(0, 180, 60):
        sensor.wait(60)
        assert sensor.status == ("live" if first else "connecting")
        sensor.send("p", [{"t": START + second, "a": second} for second in range(first, first + 60)])
    assert sensor.inputs == [[[first, first + 1, first + 2]] for first in range(0, 177, 3)]
    assert sensor.faults == {}


def test_an_outage_of_the_broker_gets_no_answers_afterwards():
    sensor = FakeSensor(signature_of("a", "b", windows=RESAMPLED))
    send_rows(sensor, [1], 0.5)
    sensor.now += 7
    sensor.state.on_reconnected(sensor.now, 7)
    send_rows(sensor, [1], 0)
    sensor.wait(1)
    assert [example.time - START for example in sensor.examples] == [8]


def test_each_series_has_its_own_windows_and_their_number_is_bounded():
    sensor = FakeSensor(signature_of("a", windows=replace(EVEN, group="pump")))
    for number in range(3):
        sensor.wait(1)
        for pump in range(MAX_SERIES + 1):
            sensor.send("p/data", {"pump": pump, "a": 10 * pump + number})
    assert [example.details for example in sensor.examples] == [{"series": str(pump)} for pump in range(MAX_SERIES)]
    assert sensor.inputs[5] == [[50, 51, 52]]
    assert sensor.faults == {"too_many_series": 1}


def test_a_rollout_keeps_the_window_even_if_the_columns_have_another_order():
    sensor = FakeSensor(signature_of("a", "b", windows=EVEN))
    send_rows(sensor, [1, 2])
    sensor.state.set_model(signature_of("b", "a", windows=replace(EVEN, period=1.001)))
    send_rows(sensor, [3])
    assert sensor.inputs == [window(1, 2, 3)[::-1]]


def test_a_rollout_to_other_windows_keeps_the_value_of_a_slow_quantity():
    sensor = FakeSensor(signature_of("a", windows=RESAMPLED))
    sensor.send("p/b", -1)
    sensor.state.set_model(signature_of("a", "b", windows=replace(RESAMPLED, length=2)))
    sensor.send("p/a", 1, after_s=0.5)
    sensor.wait(2)
    assert sensor.inputs == [window(1, 1)]


def test_the_problem_lists_needed_and_arriving_names_and_names_mends_it():
    model = signature_of("watts", "voltage")
    message = {"ENERGY": {"Power": 5, "Voltage": 230}}
    sensor = FakeSensor(model)
    sensor.send("p", message)
    assert sensor.problem.startswith("the model needs watts, but the readings have ENERGY.Power, ENERGY.Voltage; ")
    sensor = FakeSensor(model, names={"ENERGY.Power": "watts"})
    sensor.send("p", message)
    assert sensor.inputs == [[5, 230]]


COLUMNS = ServedColumn("time", "time"), ServedColumn("flow"), ServedColumn("heat", optional=True)
TABLE = signature_of(
    *("time", "flow", "heat", "mode"),
    inputs=(TensorSpec("input", "FP64", (-1, 3)), TensorSpec("words", "BYTES", (-1, 1))),
    columns=(*COLUMNS, ServedColumn("mode", "word", True)),
)


def test_a_table_row_has_words_times_and_optional_values():
    sensor = FakeSensor(TABLE)
    sensor.send("p", {"flow": 1, "heat": 2, "mode": "off"})
    sensor.send("p", {"flow": 3, "mode": 4}, after_s=1)
    sensor.send("p", {"heat": 2, "mode": "eco"}, after_s=1)
    assert sensor.inputs == [[START, 1, 2], pytest.approx([START + 1, 3, math.nan], nan_ok=True, abs=0)]
    assert [tensor_array(example.inputs[1]).tolist() for example in sensor.examples] == [[["off"]], [["4"]]]
    assert sensor.faults == {"missing_field": 2}


def test_quantities_on_their_own_topics_make_one_row_for_each_round():
    sensor = FakeSensor(TABLE)
    for number in (1, 2):
        sensor.send("p/flow", number, after_s=10)
        sensor.send("p/heat", -number, after_s=0.01)
        if number == 1:
            sensor.send("p/mode", "eco", after_s=0.01)
    sensor.wait(1)
    assert [row[1:] for row in sensor.inputs] == [[1, -1], [2, -2]]


def test_a_slow_model_loses_the_oldest_inputs():
    sensor = FakeSensor(signature_of("a"))
    for second in range(30):
        sensor.state.receive(Message("p/a", b"%d" % second, False, second, START + second))
    assert len(sensor.state.take_examples(2, limit=2)) == 2
    examples = sensor.state.take_examples(29.5, limit=4)
    assert [example.time - START for example in examples] == [20, 21, 22, 23]
    assert (sensor.state.dropped, sensor.faults) == (18, {"flood": 1})
