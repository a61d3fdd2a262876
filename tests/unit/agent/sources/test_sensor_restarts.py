"""What a sensor's windows keep across a restart, and when they are written."""

from __future__ import annotations

from random import Random
from weakref import WeakKeyDictionary

import pytest
from msgspec.structs import replace

from fog_agent.sources.sensor import store as sensor_store
from fog_agent.sources.sensor.store import BLOCK_BYTES, BYTES_PER_S, CLOCK_WAIT_S, SensorStore
from fog_agent.sources.source_file import SourceFile
from fog_common.wire.data.windows import Windowing
from support.boards import write_tree
from support.sensors import FakeSensor, signature_of

EVEN = Windowing(6, 2, "time", period=60.0)
RESAMPLED = replace(EVEN, resampled=True)
MODEL = signature_of("a", "b", windows=EVEN)


def send(sensor, numbers, period_s=60.0):
    """`a` rises steadily, and `b` is like noise."""
    for number in numbers:
        sensor.send("p", {"a": number, "b": number % 2}, after_s=period_s)


@pytest.mark.parametrize("windows", [EVEN, RESAMPLED, Windowing(6, 2)])
@pytest.mark.parametrize("keys", [{}, {"time": "at"}])
@pytest.mark.parametrize("topic", ["p/{machine}", "p"])
def test_restarts_between_readings_change_no_window(windows, keys, topic):
    model = signature_of("a", "b", windows=windows)
    steady, restarted = (FakeSensor(model, topic, **keys) for _ in range(2))
    rng = Random(1)
    for number in range(90):
        machine, values = f"m{number % 3}", {"a": rng.random(), "b": rng.random()}
        for sensor in (steady, restarted):
            sensor.now += 20 if number else 7
            at = {"at": sensor.now + sensor.offset} if keys else {}
            sensor.send(topic.format(machine=machine), values | at | {"device_id": machine})
        if number > 8 and rng.random() < 0.2:
            restarted.restart(model)

    def windows_of(sensor):
        return {(each.details["series"], each.time, each.inputs[0].data) for each in sensor.examples}

    assert len(steady.examples) > 30 and windows_of(restarted) == windows_of(steady)
    assert not any(each.spans_restart for each in restarted.examples)


@pytest.mark.parametrize("windows", [EVEN, RESAMPLED])
def test_a_short_gap_gets_a_line_for_smooth_values_and_is_marked_until_it_has_left_the_window(windows):
    model = signature_of("a", "b", windows=windows)
    sensor = FakeSensor(model)
    send(sensor, range(8))
    sensor.wait(1)
    sensor.restart(model)
    sensor.examples.clear()
    sensor.wait(119)
    assert not sensor.examples
    send(sensor, range(10, 16))
    sensor.wait(1)
    assert sensor.inputs[0] == [[6, 7, 8, 9, 10, 11], [0, 1, 0, 1, 0, 1]]
    assert [each.spans_restart for each in sensor.examples] == [True, True, False]


@pytest.mark.parametrize(
    ("gap_s", "model"),
    [
        (301, MODEL),
        (-3600, MODEL),
        (0, signature_of("b", "a", windows=EVEN)),
        (0, signature_of("a", "b", windows=replace(EVEN, step=1))),
    ],
)
def test_a_long_gap_an_earlier_time_or_another_model_begins_anew(gap_s, model):
    sensor = FakeSensor(MODEL)
    send(sensor, range(5))
    sensor.restart(model)
    sensor.now += gap_s
    send(sensor, range(10, 16))
    assert len(sensor.inputs) == 1 and list(range(10, 16)) in sensor.inputs[0]


@pytest.mark.parametrize(("gap_s", "retained", "valve"), [(0, None, 1), (0, 0, 0), (3600, None, None)])
def test_a_value_that_is_reported_on_change_is_held_across_a_short_gap(gap_s, retained, valve):
    model = signature_of("flow", "valve", windows=RESAMPLED)
    sensor = FakeSensor(model)
    sensor.send("p/valve", 1)
    for step in range(20):
        if step == 10:
            sensor.restart(model)
            sensor.examples.clear()
            sensor.now += gap_s
            if retained is not None:
                sensor.send("p/valve", retained, retain=True)
        sensor.send("p/flow", step, after_s=60)
    assert (sensor.inputs[-1][1] if sensor.inputs else None) == (None if valve is None else [valve] * 6)


def test_a_regular_quantity_that_does_not_come_back_is_not_held_for_ever():
    model = signature_of("flow", "heat", windows=RESAMPLED)
    sensor = FakeSensor(model)
    for step in range(15):
        sensor.send("p/flow", step, after_s=60)
        sensor.send("p/heat", 20)
    sensor.restart(model)
    for step in range(12):
        sensor.send("p/flow", step, after_s=60)
    assert sensor.status == "silent" and "heat on p/heat has gone quiet" in sensor.problem


class Node(FakeSensor):
    """A sensor with its store. Making another one on the same folder is a restart."""

    def __init__(self, root, earlier=None, boot="first", model=MODEL, name="pump"):
        super().__init__(model)
        if earlier is not None:
            self.now, self.offset = earlier.now, earlier.offset
        write_tree(root, **{"proc/sys/kernel/random/boot_id": boot})
        self.file, self.writes = root / name, 0
        self.store = SensorStore(SourceFile(self.file, "settings"), False, root)

    def _take(self):
        super()._take()
        before = self.file.exists() and self.file.read_bytes()
        self.store.step(self.state, self.now, self.now + self.offset)
        self.writes += self.file.exists() and self.file.read_bytes() != before

    def wait(self, seconds):
        self.now += seconds
        self._take()


@pytest.fixture(autouse=True)
def own_budget(monkeypatch):
    monkeypatch.setattr(sensor_store, "_sizes", WeakKeyDictionary())


@pytest.fixture
def killed(tmp_path):
    node = Node(tmp_path)
    send(node, range(6))
    return node


@pytest.mark.parametrize(
    ("boot", "files", "jump_s", "goes_on"),
    [
        ("first", {}, 0, True),
        ("first", {}, -30, False),
        ("second", {}, 0, False),
        ("second", {"run/systemd/timesync/synchronized": ""}, 0, True),
        ("second", {"sys/class/rtc/rtc0/since_epoch": "1773446820"}, 0, True),
        ("second", {"sys/class/rtc/rtc0/since_epoch": "20"}, 0, False),
    ],
)
def test_windows_go_on_after_a_kill_only_if_the_clock_can_tell_the_gap(tmp_path, killed, boot, files, jump_s, goes_on):
    write_tree(tmp_path, **files)
    node = Node(tmp_path, killed, boot)
    node.offset += jump_s
    send(node, range(6, 10))
    assert bool(node.examples) == goes_on


@pytest.mark.parametrize(("off_s", "goes_on"), [(90, True), (86_400, False)])
def test_after_a_power_cut_the_windows_wait_until_the_clock_is_set(tmp_path, killed, off_s, goes_on):
    node = Node(tmp_path, killed, "second")
    send(node, [7], CLOCK_WAIT_S / 4)
    node.offset += off_s
    write_tree(tmp_path, **{"run/systemd/timesync/synchronized": ""})
    send(node, range(8, 11))
    assert bool(node.examples) == goes_on


def test_no_damage_to_the_file_gives_an_answer(tmp_path, killed):
    content, rng = killed.file.read_bytes(), Random(2)
    for place in rng.sample(range(len(content)), 40):
        for damaged in (content[:place], content[:place] + bytes([content[place] ^ 4]) + content[place + 1 :]):
            killed.file.write_bytes(damaged)
            node = Node(tmp_path, killed)
            send(node, range(6, 10))
            assert not node.examples


def test_a_silent_sensor_writes_nothing_and_its_readings_are_removed(killed):
    killed.wait(60)
    writes = killed.writes
    assert killed.file.exists()
    for _ in range(30):
        killed.wait(30)
    assert killed.writes == writes and not killed.file.exists()


@pytest.mark.parametrize("count", [1, 20])
def test_the_sensors_of_a_process_share_one_budget_for_writing(tmp_path, count):
    model = signature_of("a", "b", windows=replace(EVEN, period=5.0))
    nodes = [Node(tmp_path, model=model, name=f"m{number}") for number in range(count)]
    for step in range(120):
        for node in nodes:
            send(node, [step], 5)
    assert min(node.writes for node in nodes) >= 5
    assert BLOCK_BYTES * sum(node.writes - 2 for node in nodes) <= 600 * BYTES_PER_S
