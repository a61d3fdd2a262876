"""From a sensor's messages through a recording to the job that `fogctl train` chooses, and its windows."""

import csv
import json
import math

import numpy as np
import pytest
from msgspec.structs import replace

from fog_agent.daemon.recording.report import describe_dataset
from fog_agent.daemon.recording.store import Recording, RecordingStore
from fog_agent.daemon.recording.writers import TableWriter
from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor.state import SensorState
from fog_common.errors import ConfigError
from fog_common.wire.data.recorded_tables import recorded_name
from fog_common.wire.data.windows import Windowing
from fog_learning.data.base import LoadOptions
from fog_learning.data.loading import load_dataset
from fog_learning.data.stats.measure import read_dataset_columns
from fog_learning.data.tables.reader.field_values import MISSING_MARKERS
from fog_learning.job.table_format import TableFormat
from foglearn.jobfile import checked_spec
from foglearn.training import choose_job
from support.data_fleet import DataFleet
from support.recording_node import RecordingNode, waves
from support.sensors import START, FakeSensor, signature_of


class Recorded:
    """Records `message(n)` for each of 300 seconds."""

    def __init__(self, folder, message, format=2, **fields):
        sensor = FakeSensor()
        sensor.state = SensorState(SensorTopics("plant", "p", time="at"), by_position=format == 1)
        for n in range(300):
            payloads = message(n)
            for payload in payloads if isinstance(payloads, list) else [payloads]:
                sensor.send("p", {"at": START + n} | payload)
        store = RecordingStore(folder)
        recording = Recording(format=format, name="day", number=1, source="p", kind="sensor", duration_s=300, **fields)
        store.work_folder(recording).mkdir(parents=True)
        writer = TableWriter(store.work_folder(recording), recording)
        for reading in sensor.readings:
            writer.add(reading, 10**9, 1)
        store.publish(replace(writer.sync(recording), ended=True))
        writer.close()
        self.surplus_readings = writer.surplus_readings
        self.folder = store.dataset_folder("day")
        self.dataset = describe_dataset(
            store.recordings(), private=False, withholds_class_counts=False, waiting_reason=""
        )

    def choose(self, **changes):
        fleet = DataFleet().add("a", self.folder, replace(self.dataset, name="data"))
        chosen = choose_job(fleet, "data", changes={f"data.{key}": value for key, value in changes.items()})
        checked_spec(chosen.job)
        return chosen

    def load(self, *features, **options):
        options = LoadOptions(
            features=features, windows=Windowing(5, 5, "time", "recording"), labelled=False, **options
        )
        return load_dataset("day", {"day": str(self.folder)}, {}, options)

    def cells(self, column):
        return {row[column] for row in csv.DictReader((self.folder / "1.csv").read_text().splitlines())}


def wave(n, level=10):
    return level + math.sin(n)


KINDS = {
    "counter": lambda n: {
        "E_in": 100 + n / 7,
        "Hübe": 500 + n // 70,
        "power_outage_count": 3 + n // 280,
        "refills": 17 + n // 200,
        "shift": n % 100 / 3,
        "kWh": 5 + n // 250 / 10,
        "prodYesterday": 40 - n // 150 * 3,
        "flow_total": n * 2.5,
        "filter_hours_left": 900 - n // 10,
    },
    "metadata": lambda n: {"seqNo": n % 8, "msg_id": n * 7919 % 1000, "timestamp.nanos": n * 37 % 101},
    "device": lambda n: {"RSRP": wave(n, -90), "BatV": wave(n) / 3, "voltage_mV": wave(n, 2900), "freq": wave(n, 868)},
    "label": lambda n: {"is_anomaly": n % 50 == 0},
    None: lambda n: {
        "pressure": 4 + n / 1000,
        "PT101": 200_000 + n,
        "tank_level": n % 100,
        "particle_count": round(wave(n)),
        "cycle_time": wave(n),
        "total_load": 1500 * (n // 20 % 2),
        "voltage": wave(n, 230),
        "frequency": wave(n, 50),
        "door": n > 100,
        "Id": wave(n),
    },
}


def test_what_is_no_measurement_is_left_out_and_named(tmp_path):
    recorded = Recorded(tmp_path, lambda n: {name: value for make in KINDS.values() for name, value in make(n).items()})
    assert recorded.dataset.quantity_kinds == {name: kind for kind, make in KINDS.items() if kind for name in make(0)}
    chosen = recorded.choose()
    assert set(chosen.job["data"]["features"]) == set(KINDS[None](0))
    (sentence,) = [reason for reason in chosen.reasons if reason.startswith("Left out as counters")]
    assert all(name in sentence for name in recorded.dataset.quantity_kinds)


def test_a_battery_with_a_current_is_the_machine(tmp_path):
    recorded = Recorded(tmp_path, lambda n: {"battery": {"voltage": wave(n) / 3, "current": wave(n)}, "rssi": -n % 7})
    assert recorded.dataset.quantities == ("battery.current", "battery.voltage")


def test_training_warns_of_an_outage_and_of_a_recording_with_nothing_but_a_counter(tmp_path):
    recorded = Recorded(tmp_path, lambda n: {"total": n, "raw": f"0A{n:014X}"}, elapsed_s=900, outage_s=600)
    chosen = recorded.choose()
    assert "10 min 0 s of 15 min 0 s" in str(chosen.warnings) and "as counters or totals: total" in str(chosen.warnings)
    assert "packs several values" in str(chosen.reasons)


def test_the_user_can_leave_a_quantity_out_or_bring_one_back(tmp_path):
    recorded = Recorded(tmp_path, lambda n: {"a": wave(n), "b": wave(n), "total": n})
    assert recorded.choose(ignore=["b", "total"]).job["data"]["features"] == ["a"]
    assert recorded.choose(features=["total"]).job["data"]["features"] == ["total"]
    for names, text in ((["totl"], "total"), (["a", "b"], "leaves no quantity")):
        with pytest.raises(ConfigError, match=text):
            recorded.choose(ignore=names)


@pytest.mark.parametrize(
    "name", ["recording", "quantity", "value", "class", "label", "NA", " a ", "=1+1", "-a", "#N/A"]
)
def test_any_name_is_recorded_as_text_and_can_be_trained_on_and_served(tmp_path, name):
    recorded = Recorded(tmp_path, lambda n: {name: wave(n), "seq": n + 100})
    (feature,) = recorded.choose().job["data"]["features"]
    dataset = recorded.load(feature)
    assert dataset.train_x.max() <= 11 and feature[0] not in "=+-@ "
    sensor = FakeSensor(signature_of(feature, windows=dataset.windows))
    for n in range(6):
        sensor.send("p", {name: n, "seq": n}, after_s=1)
    assert sensor.inputs == [[[0, 1, 2, 3, 4]]]


def test_no_recorded_name_is_a_missing_value():
    assert not {recorded_name(marker) for marker in MISSING_MARKERS} & MISSING_MARKERS


def tags(n):
    return {"tags": [{"name": "a", "value": wave(n)}, {"name": "b", "value": wave(n, 50)}], "=c": wave(n), "total": n}


def test_a_job_file_with_the_names_of_format_1_reads_a_new_recording(tmp_path):
    old, new = Recorded(tmp_path / "old", tags, format=1), Recorded(tmp_path / "new", tags)
    assert old.dataset.quantities == ("=c", "tags.0.value", "tags.1.value", "total")
    assert new.dataset.quantities == ("_=c", "a", "b")
    assert np.array_equal(*(each.load(*old.dataset.quantities).train_x for each in (old, new)))
    assert new.load(ignore=("tags.1.value", "=c")).features == ("a", "total")


def test_a_data_set_keeps_its_format_as_it_grows(tmp_path):
    node = RecordingNode(tmp_path)
    node.record("day", waves(), class_name="good")
    file = tmp_path / "recordings/day/1.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 1}))
    node.record("day", waves(), class_name="bad")
    node.record("new", waves())
    assert [recording.format for recording in RecordingStore(tmp_path).recordings()] == [1, 1, 2]


def test_machines_stay_apart_and_their_names_stay_text_and_on_the_node(tmp_path):
    names = ["=SUM(1)", 'a,"b"', "NA 2"]

    def message(n):
        passing = [{"device": "car", "tyre": wave(n)}] * (n % 100 == 50)
        return [
            {"device": name, "heat": wave(n, 100 * at), "slot": at, "E": n + 999 * at} for at, name in enumerate(names)
        ] + passing

    recorded = Recorded(tmp_path, message)
    assert {cell.partition(" ")[2] for cell in recorded.cells("recording")} == {*names, "car", ""}
    assert all(cell.startswith("r1-") for cell in recorded.cells("recording"))
    assert recorded.dataset.quantity_kinds == {
        "device": "text",
        "slot": "constant",
        "E": "counter",
        "tyre": "incomplete",
    }
    assert recorded.choose().job["data"]["windows"]["group"] == "recording"
    windows = recorded.load("heat").train_x
    assert np.ptp(windows, axis=2).max() <= 2 and set(windows.mean((1, 2)).round(-2)) == {0, 100, 200}
    assert "SUM" not in str(read_dataset_columns("day", recorded.folder, "", TableFormat()))


def test_the_machines_of_a_recording_are_limited(tmp_path):
    recorded = Recorded(tmp_path, lambda n: [{"device": f"d{n}", "heat": 1}] * 3)
    assert (recorded.dataset.machines, recorded.surplus_readings) == (256, 3 * 43)


def test_strays_are_not_recorded_and_leave_room_for_a_machine_that_comes_after_them(tmp_path):
    recorded = Recorded(tmp_path, lambda n: {"device": f"d{min(n, 290)}", "heat": n})
    assert (recorded.dataset.machines, recorded.surplus_readings) == (1, 0)
    assert recorded.cells("value") >= {"290.0", "291.0", "299.0"}


def test_a_backlog_is_recorded_as_a_series_of_its_own(tmp_path):
    recorded = Recorded(tmp_path, lambda n: [{"a": wave(n), "E": 1000 + n}, {"at": START + n - 900, "a": 50, "E": n}])
    assert recorded.cells("recording") == {"r1-1", "r1-2"} and recorded.dataset.quantities == ("a",)
    assert np.ptp(recorded.load("a").train_x, axis=2).max() <= 2
