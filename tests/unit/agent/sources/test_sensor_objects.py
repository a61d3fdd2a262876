"""Objects that name their quantity, marks of quality, hexadecimal text and bursts."""

import json
import math
import subprocess
import sys

import numpy as np
import pytest

from fog_agent.sources.sensor.bursts import summarise_burst
from fog_agent.sources.sensor.topics import SensorFilters
from fog_common.wire.data.windows import Windowing
from support.sensors import START, FakeSensor, signature_of
from support.source import ROOT

WINDOWS = Windowing(3, 1, "time", period=1.0, resampled=True)
OVEN = {"at": START, "tags": [{"tag": "top", "val": 180, "ts": START}, {"tag": "fan", "val": 7, "ts": START}]}


def numbers(*payloads, topic="p", **keys):
    """Return the latest number of each quantity, with None for a missing one."""
    sensor = FakeSensor(**keys)
    for payload in payloads:
        sensor.send(topic, payload)
    values = {name: value for reading in sensor.values for name, value in reading.items()}
    return {name: None if math.isnan(value) else value for name, value in values.items() if isinstance(value, float)}


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ({"Name": "heat", "Value": "3.5", "Unit": "C"}, {"heat": 3.5}),
        ({"data": {"metric": "heat", "value": 3}}, {"heat": 3}),
        ([{"key": "a", "value": 1}, {"key": "b", "value": True}], {"a": 1, "b": 1}),
        ({"in": [{"n": "heat", "v": 1}], "out": [{"n": "heat", "v": 2}]}, {"in.heat": 1, "out.heat": 2}),
        ({"points": [{"id": f"z{n}", "v": n, "t": 5} for n in range(900)]}, {f"z{n}": n for n in range(900)}),
        ({"d": [{"address": 40001, "value": 1, "type": "int16", "max": 9}]}, {"40001": 1, "40001.max": 9}),
        ({"d": [{"name": "a", "value": 1}, {"name": "a", "value": 2}]}, {"a": 1, "a#2": 2}),
        ({"d": [{"name": "a", "value": 1, "t": 1}, {"name": "a", "value": 2, "t": 2}]}, {"a": 2}),
        ({"d": [{"device": "x", "name": "a", "value": 1}]}, {"x.a": 1}),
        ({"deviceName": "x", "readings": [{"deviceName": "x", "resourceName": "a", "value": "2e+00"}]}, {"a": 2}),
        ({"tags": [{"name": "a", "value": 1}, {"name": "b", "error": 3002}]}, {"a": 1, "b": None}),
        ({"sensor_id": "s1", "type": "heat", "value": 4}, {"s1.heat": 4}),
        ([{"bn": "/1/", "bv": 10, "n": "a", "v": 1}, {"bn": "/2/", "n": "a", "v": 2}], {"/1/a": 11, "/2/a": 12}),
        ({"id": "meter-1", "v": 230, "i": 5, "q": 12}, {"v": 230, "i": 5, "q": 12}),
        ({"heat": {"name": "Oil", "value": 3}}, {"heat.value": 3}),
        ({"type": "float", "value": 3}, {"value": 3}),
    ],
    ids=range(16),
)
def test_an_object_with_a_name_and_a_value_is_that_quantity(payload, expected):
    assert numbers(payload) == expected


def test_senml_records_have_their_own_times():
    sensor = FakeSensor(time="bt")
    sensor.send("p", [{"bt": START, "n": "a", "v": 1}, {"t": -5, "n": "a", "v": 2}])
    assert sensor.timed_values == [(START - 5, {"a": 2}), (START, {"a": 1})]


def test_positions_still_serve_as_names_for_models_and_in_the_configuration():
    for features in (("tags.1.val", "tags.0.val"), ("fan", "top")):
        sensor = FakeSensor(signature_of(*features), time="tags.0.ts")
        sensor.send("p", OVEN)
        assert (sensor.inputs, sensor.faults) == ([[7, 180]], {})
    assert numbers(OVEN, time="at", names={"tags.0.val": "upper"}) == {"upper": 180, "fan": 7}
    assert numbers({"name": "heat", "value": 3}, topic="p/heat") == {"heat.value": 3}


@pytest.mark.parametrize(
    ("key", "good", "bad"),
    [
        ("q", True, False),
        ("isValid", 1, 0),
        ("Quality", "GOOD", "Bad_NotConnected"),
        ("quality", "Good", "UncertainLastUsableValue"),
        ("quality", 192, 0),
        ("q", 1, 0),
        ("quality", 0, 24),
        ("status", "error", "STALE"),
        ("StatusCode", 0, 0x80310000),
        ("StatusCode", {"Code": 0}, {"Code": 0x408F0000}),
    ],
)
def test_bad_quality_is_a_missing_value(key, good, bad):
    payloads = [{"a": {"value": 5, key: mark}} for mark in (good, bad)]
    assert numbers(payloads[0])["a.value"] == 5
    assert numbers(*payloads)["a.value"] is None


def test_the_quality_of_a_whole_message_spares_its_time_and_id_and_can_be_made_a_quantity():
    payload = {"zeit": START, "id": 4, "co2": 1900, "quality": "bad"}
    assert numbers(payload, time="zeit") == {"id": 4, "co2": None}
    assert numbers(payload, time="zeit", names={"quality": "air"})["co2"] == 1900


@pytest.mark.parametrize("model", [None, signature_of("a"), signature_of("a", windows=WINDOWS)])
def test_bad_quality_gives_no_answer_and_shows_in_the_status(model):
    sensor = FakeSensor(model)
    for second in range(100):
        sensor.send("p", {"name": "a", "value": second, "valid": not 20 <= second < 80}, after_s=1)
        if second == 79:
            assert sensor.status == "silent" and "quality" in sensor.problem
    assert not [example for example in sensor.examples if 21 <= example.time - START <= 80]
    assert sensor.status == "live"


@pytest.mark.parametrize(
    ("texts", "expected"),
    [
        (["0120", "01E2", "0130"], {"a.hex": 0x130}),
        (["12E4"], {}),
        (["1a00", "1b00", "1c00", "2000"], {"a.hex": 0x2000}),
        (["0x1F", "0x100"], {"a.hex": 256}),
        (["00A1000200030004", "0011000200030004"], {}),
        (["0120", "0130"], {"a": 130}),
        (["21", "E1", "22"], {"a": 22}),
        (["2.5", "12e4"], {"a": 120_000}),
    ],
)
def test_hexadecimal_text_is_not_read_as_decimal(texts, expected):
    assert numbers(*({"a": text} for text in texts)) == expected


@pytest.mark.parametrize(("column", "names"), [("a.hex", {}), ("level", {"a.hex": "level"})])
def test_a_model_gets_a_hexadecimal_value_before_any_letter_has_come(column, names):
    sensor = FakeSensor(signature_of(column), names=names)
    sensor.send("p", {"a": "0120"})
    assert sensor.inputs == [[0x120]]


@pytest.mark.parametrize(("swings", "band"), [(8, "band1"), (24, "band2"), (48, "band3"), (100, "band4")])
def test_a_tone_has_its_textbook_figures_whatever_its_offset(swings, band):
    found = summarise_burst(9.8 + 2 * np.cos(2 * np.pi * swings * np.arange(256) / 256))
    expected = dict.fromkeys(found, 0) | {"mean": 9.8, "rms": 2**0.5, "peak": 2, "kurtosis": 1.5, band: 2**0.5}
    assert found == pytest.approx(expected, abs=0.01)


@pytest.mark.parametrize(
    ("payload", "expected"),
    [
        ([1, -1] * 2000, {"rms": 1}),
        ({"g": [[1, 2], [-1, -2]] * 10}, {"g.0.rms": 1, "g.1.rms": 2}),
        ({"g": [{"t": n, "x": (-1) ** n} for n in range(20)]}, {"g.x.rms": 1}),
        ({"g": [[START + n, (-1) ** n] for n in range(20)]}, {"g.1.rms": 1}),
        ({"g": [None, 1] * 10}, {"g.rms": None}),
        ({"g": [1, 2] * 10, "valid": False}, {"g.rms": None}),
        ({"g": [{"id": n, "x": n} for n in range(20)]}, {}),
    ],
    ids=range(7),
)
def test_a_long_list_of_samples_is_a_burst(payload, expected):
    assert {name: value for name, value in numbers(payload).items() if name.endswith("rms")} == expected


@pytest.mark.parametrize(
    ("topic", "payload", "advice"),
    [
        ("spBv1.0/a/NDATA/b", b"\x08\x80\xd8", "Sparkplug B"),
        ("t", "oven heat=3 1773446400000000000\n", "data_format"),
        ("t", "oven,host=a " + ",".join(f"z{n}=1" for n in range(900)), "data_format"),
        ("t", b"\xa1\x61\x61\x01", "fogctl docs gateways"),
    ],
    ids=range(4),
)
def test_a_format_that_is_not_read_is_named_with_a_way_on(topic, payload, advice):
    sensor = FakeSensor(topic="#")
    sensor.send(topic, payload)
    assert advice in sensor.problem


def test_filters_that_overlap_give_each_message_once():
    filters = SensorFilters(["a/b", "a/#", "a/+/#", "c/+/x", "c/d/+", "e/+", "e/#"])
    assert filters.subscriptions == ["a/#", "c/+/x", "c/d/+", "e/#"]
    assert [filters.is_copy("c/d/x", b"1", 0) for _ in range(4)] == [False, True, False, True]
    assert [filters.is_copy("a/b", b"1", 0) for _ in range(2)] == [False, False]


def test_no_message_ends_the_parser_or_fills_the_memory():
    command = [sys.executable, "-m", "support.sensor_fuzz", "1500"]
    result = json.loads(
        subprocess.run(command, cwd=ROOT / "tests", check=True, timeout=300, stdout=subprocess.PIPE).stdout
    )
    assert result["peak_mb"] < 200 and result["readings"] > 500 and result["examples"]


def test_a_replayed_row_with_its_label_is_answered():
    sensor = FakeSensor(signature_of("width", classes=("bad", "good")))
    sensor.send("p", {"width": 3, "quality": "bad"})
    assert sensor.inputs == [[3]]
