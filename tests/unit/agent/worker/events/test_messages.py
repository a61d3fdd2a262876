"""Events, the status and Home Assistant's discovery have the documented form."""

from __future__ import annotations

import json
import re

import pytest
from jinja2 import StrictUndefined
from jinja2.sandbox import ImmutableSandboxedEnvironment
from msgspec.structs import replace

from fog_agent.worker.events.discovery import discovery_messages
from fog_agent.worker.events.messages import MAX_MESSAGE_BYTES, Topics, event_payload
from fog_agent.worker.events.status import LOST, Condition, status_payload
from fog_common.wire.data.baselines import Baselines
from fog_common.wire.data.windows import Windowing
from fog_common.wire.serving.deployment import Signature, TensorSpec
from support.events import CLASSIFIER, DETECTOR, REGRESSOR, STATUS, answer

TOPICS = Topics(
    publish_under="hall/alarms",
    discovery_prefix="homeassistant",
    fleet="works",
    node="pi-1",
    model="pump-watch",
    source="pump",
)
ALIVE = Condition("live", "", 3)


def event(fields: dict) -> dict:
    payload = event_payload(TOPICS, answer(1)._replace(fields=fields))
    assert len(payload) <= MAX_MESSAGE_BYTES
    return json.loads(payload, parse_constant=pytest.fail)


def test_an_event_is_flat_json() -> None:
    assert event_payload(TOPICS, answer(1, anomaly=True, time=1_700_000_000.1236)) == (
        b'{"id":"a-1","time":"2023-11-14T22:13:20.124Z","node":"pi-1","model":"pump-watch","source":"pump",'
        b'"version":3,"anomaly":true,"score":2.5}'
    )


def test_odd_values_give_strict_json() -> None:
    fields = event({"values": [float("nan"), float("inf")], "file": "gr\udcfcn\n.jpg", "id": "other"})
    assert (fields["values"], fields["file"], fields["id"]) == ([None, None], "gr?n\n.jpg", "a-1")


@pytest.mark.parametrize("time", [float("nan"), float("inf"), 1e18])
def test_an_answer_whose_time_is_no_date_is_still_an_event(time: float) -> None:
    assert json.loads(event_payload(TOPICS, answer(1, time=time)))["time"].startswith("20")


def test_what_is_too_large_is_left_out_and_named() -> None:
    fields = event({"class": "bent", "mask": [0.5] * 5000, "warning": "x is unusual"})
    assert fields["class"] == "bent"
    assert "mask" not in fields
    assert fields["warning"] == "left out to stay within 8192 bytes: mask; x is unusual"
    assert event({"\x01" * 50 + str(number): number for number in range(500)})["warning"].startswith("left out")


def test_among_several_series_the_status_shows_an_anomaly() -> None:
    current = {name: answer(1)._replace(fields={"series": name, "anomaly": name == "b"}) for name in ("a", "b", "c")}
    status = json.loads(status_payload(TOPICS, ALIVE, 0.0, current))
    assert (status["series"], status["anomaly"]) == ("b", True)
    assert status["all_series"] == {
        name: {"alive": True, "time": "2023-11-14T22:13:21.000Z", "anomaly": name == "b"} for name in "abc"
    }


def entity_states(signature: Signature, fields: dict, condition: Condition = ALIVE, **options: bool) -> dict[str, str]:
    """Return what Home Assistant shows for each entity, by its name."""
    current = {"": answer(1)._replace(fields=fields)} if fields else {}
    status = json.loads(status_payload(TOPICS, condition, 0.0, current, **options))
    environment = ImmutableSandboxedEnvironment(undefined=StrictUndefined)
    states = {}
    for topic, payload in discovery_messages(TOPICS, signature, fields).items():
        assert re.fullmatch(r"homeassistant/\w+/[a-zA-Z0-9_-]+/[a-zA-Z0-9_-]+/config", topic)
        config = json.loads(payload)
        assert config["state_topic"] == config.get("availability_topic", STATUS) == STATUS
        texts = {
            key: environment.from_string(template).render(value_json=status)
            for key, template in config.items()
            if key.endswith("_template")
        }
        if "json_attributes_template" in texts:
            flags = {name: name in fields for name in ("silenced", "provisional", "partial")}
            attributes = {"reason": condition.reason} if config["name"] == "Running" else flags
            assert json.loads(texts["json_attributes_template"]) == attributes
        is_available = texts.get("availability_template", "online") == "online"
        states[config["name"]] = texts["value_template"] if is_available else "unavailable"
    return states


@pytest.mark.parametrize(
    ("signature", "fields", "expected"),
    [
        (DETECTOR, {"anomaly": True, "score": 2.5}, {"Anomaly": "ON", "Score": "2.5"}),
        (DETECTOR, {"anomaly": False, "score": 0.0}, {"Anomaly": "OFF", "Score": "0.0"}),
        (DETECTOR, {}, {"Anomaly": "None", "Score": "None"}),
        (CLASSIFIER, {"class": "bent", "probability": 0.75}, {"Class": "bent", "Probability": "0.75"}),
        (CLASSIFIER, {"class": "x" * 300}, {"Class": "x" * 255, "Probability": "None"}),
        (CLASSIFIER, {"class": "unknown", "probability": 1.0}, {"Class": "unknown", "Probability": "1.0"}),
        (CLASSIFIER, {"class": None, "probability": None}, {"Class": "None", "Probability": "None"}),
        (REGRESSOR, {"value": 21.5}, {"Value": "21.5"}),
        (REGRESSOR, {"values": [1.0, 2.0]}, {}),
        (REGRESSOR, {"a/b": 1.5, "a#b": 2.5, "') }}°": "hot"}, {"A/b": "1.5", "A#b": "2.5", "') }}°": "hot"}),
    ],
)
def test_home_assistant_shows_the_answer(signature: Signature, fields: dict, expected: dict[str, str]) -> None:
    assert entity_states(signature, fields) == expected | {"Running": "ON"}


def test_home_assistant_never_shows_normal_for_a_dead_or_unsettled_source() -> None:
    normal = {"anomaly": False, "score": 0.5}
    assert entity_states(DETECTOR, normal, LOST) == {"Anomaly": "unavailable", "Score": "unavailable", "Running": "OFF"}
    assert entity_states(DETECTOR, normal, unsettled=True)["Anomaly"] == "None"
    assert entity_states(CLASSIFIER, {"class": "good"}, unsettled=True)["Class"] == "None"


def test_a_further_output_of_an_anomaly_model_gets_an_entity():
    outputs = [TensorSpec(*spec, (-1,)) for spec in (("score", "FP64"), ("anomaly", "BOOL"), ("cause", "BYTES"))]
    signature = Signature((TensorSpec("x", "FP32", (-1, 2)),), tuple(outputs))
    states = entity_states(signature, {"score": 9.0, "anomaly": True, "cause": "flow"})
    assert (states["Anomaly"], states["Score"], states["Cause"]) == ("ON", "9.0", "flow")


def test_a_baseline_has_its_cause_and_threshold_before_the_first_answer():
    photos = replace(DETECTOR, baselines=Baselines())
    readings = replace(photos, windows=Windowing(8, 1))
    assert entity_states(photos, {}).keys() == {"Anomaly", "Score", "Threshold", "Running"}
    assert entity_states(readings, {})["Cause"] == "None"
    assert entity_states(readings, {"anomaly": False, "cause": ""})["Cause"] == "-"
    assert entity_states(readings, {"anomaly": True, "cause": ""})["Cause"] == "None"
    states = entity_states(readings, {"anomaly": True, "cause": "x" * 300, "threshold": 2.0, "silenced": True})
    assert (states["Cause"], states["Threshold"]) == ("x" * 255, "2.0")
    assert entity_states(DETECTOR, {"anomaly": False, "threshold": 0.3})["Threshold"] == "0.3"
