"""Describes a source and its model to Home Assistant, in the retained messages of its MQTT discovery.

All entities read the retained status and not the events. So they have a state as soon as Home Assistant starts, and old
events that arrive after an outage set off no automation.
"""

from __future__ import annotations

import re
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from fog_agent.worker.events.messages import MAX_LISTED_CLASSES, Topics
from fog_common.compat.version import VERSION
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import counted_classes
from fog_common.wire.text import printable
from fog_learning.serving.inference.flat_answers import is_anomaly_detector

EXPIRE_AFTER_S: Final = 60
"""An entity becomes unavailable after this long without a status, which covers a last will that the broker has lost."""
MAX_VALUE_ENTITIES: Final = 16
MAX_STATE_CHARS: Final = 255
"""Home Assistant's limit for the state of an entity."""
_MAX_NAME_CHARS: Final = 64
_IF_ALIVE: Final = "{{ 'online' if value_json.alive else 'offline' }}"
_UNLESS_PROVISIONAL: Final = "{% if value_json.get('provisional') %}None"
_IS_NORMAL: Final = (
    "not (value_json.get('anomaly', true) or value_json.unsettled or value_json.get('partial')"
    " or value_json.get('learned') == false)"
)
_FLAGS: Final = ", ".join(
    f"'{name}': value_json.get('{name}', false)" for name in ("silenced", "provisional", "partial")
)


class _Entity(NamedTuple):
    platform: str
    object_id: str
    name: str
    value_template: str
    options: Mapping[str, Any]


# Home Assistant takes the text None, which a missing field gives, as the state "unknown".
_ANOMALY: Final = _Entity(
    "binary_sensor",
    "anomaly",
    "Anomaly",
    (
        _UNLESS_PROVISIONAL + "{% elif value_json.get('anomaly') %}ON"
        "{% elif " + _IS_NORMAL + " %}OFF"
        "{% else %}None{% endif %}"
    ),
    {"device_class": "problem"},
)
_CAUSE: Final = _Entity(
    "sensor",
    "cause",
    "Cause",
    (
        _UNLESS_PROVISIONAL + "{% elif value_json.get('cause') %}{{ value_json.cause" + f"[:{MAX_STATE_CHARS}]" + " }}"
        "{% elif " + _IS_NORMAL + " %}-"
        "{% else %}None{% endif %}"
    ),
    {},
)
_REASON: Final = _Entity("sensor", "reason", "Reason", _CAUSE.value_template.replace("cause", "answer_reason"), {})
_CLASS: Final = _Entity(
    "sensor",
    "class",
    "Class",
    "{{ None if value_json.unsettled else (value_json.get('class') | string)" + f"[:{MAX_STATE_CHARS}]" + " }}",
    {},
)
_COUNT: Final = _Entity("sensor", "count", "Count", "{{ value_json.get('count') }}", {"state_class": "measurement"})
_PARTS: Final = _Entity(
    "sensor", "parts", "Parts", "{{ value_json.get('parts') }}", {"state_class": "total_increasing"}
)
_RUNNING: Final = _Entity(
    "binary_sensor",
    "running",
    "Running",
    "{{ 'ON' if value_json.alive else 'OFF' }}",
    {"device_class": "running", "entity_category": "diagnostic"},
)


def discovery_messages(
    topics: Topics,
    signature: Signature,
    outputs: Mapping[str, Any],
    count_classes: Sequence[str] = (),
    will_topic: str = "",
    counts_parts: bool = False,
) -> dict[str, bytes]:
    """Return the message for each entity, by its topic.

    `outputs` is a recent answer, if there is one. Only a model that gives plain values needs it, for their names.
    `count_classes` is the job's key, which chooses among a detector's classes. `will_topic` is the status that has
    the connection's last will, if that is another one.
    """
    return {
        topics.discovery(entity.platform, entity.object_id): msgspec.json.encode(_config(topics, entity, will_topic))
        for entity in (*_answer_entities(signature, outputs, count_classes), *[_PARTS] * counts_parts, _RUNNING)
    }


def _answer_entities(signature: Signature, outputs: Mapping[str, Any], count_classes: Sequence[str]) -> list[_Entity]:
    if signature.detector:
        names = counted_classes(signature.detector, count_classes)[:MAX_LISTED_CLASSES]
        return [_COUNT, *map(_class_count, names)]
    if is_anomaly_detector(signature):
        entities = [_ANOMALY, _number("score")]
        if signature.baselines:  # other models get these if their answers have them
            entities += [_number("threshold"), *[_CAUSE, _REASON] * bool(signature.windows)]
        shown = {entity.object_id for entity in entities}
        return entities + _value_entities({name: value for name, value in outputs.items() if name not in shown})
    if signature.classes:
        return [_CLASS, _number("probability")]
    return _value_entities(outputs)


def _value_entities(outputs: Mapping[str, Any]) -> list[_Entity]:
    entities = [
        _text(name) if isinstance(value, str | bool) else _number(name)
        for name, value in outputs.items()
        if not isinstance(value, list) and len(name) <= _MAX_NAME_CHARS
    ]
    return entities[:MAX_VALUE_ENTITIES]


def _number(field: str) -> _Entity:
    options = {"state_class": "measurement", "suggested_display_precision": 3}
    return _Entity("sensor", _object_id(field), field.capitalize(), "{{ " + _lookup(field) + " }}", options)


def _text(field: str) -> _Entity:
    template = "{{ (" + _lookup(field) + f" | string)[:{MAX_STATE_CHARS}]" + " }}"
    return _Entity("sensor", _object_id(field), field.capitalize(), template, {})


def _class_count(name: str) -> _Entity:
    template = "{{ " + _lookup(name, "value_json.get('counts', {})") + " }}"
    label = f"{printable(name, _MAX_NAME_CHARS)} count"
    return _Entity("sensor", f"count_{_object_id(name)}", label, template, _COUNT.options)


def _lookup(field: str, parent: str = "value_json") -> str:
    """Return the Jinja expression for a field. Its name comes from a model, so it is escaped."""
    escaped = re.sub(r"[^A-Za-z0-9_]", lambda match: f"\\U{ord(match[0]):08x}", field)
    return f"{parent}.get('{escaped}')"


def _object_id(field: str) -> str:
    """Return a name that a discovery topic may have, and that no other field of the model gets."""
    plain = re.sub(r"[^A-Za-z0-9_]", "_", field[:_MAX_NAME_CHARS])
    return plain if plain == field and field else f"{plain}_{zlib.crc32(field.encode()):08x}"


def _config(topics: Topics, entity: _Entity, will_topic: str) -> dict[str, Any]:
    config = {
        "name": entity.name,
        "unique_id": f"{topics.device_id}_{entity.object_id}",
        "state_topic": topics.status,
        "value_template": entity.value_template,
        "expire_after": EXPIRE_AFTER_S,
        **entity.options,
        "device": {
            "identifiers": [topics.device_id],
            "name": topics.device_name,
            "manufacturer": "foglearn",
            "model": topics.model,
        },
        "origin": {"name": "foglearn", "sw_version": VERSION},
    }
    if entity in (_ANOMALY, _CLASS):
        config["json_attributes_topic"] = topics.status
        config["json_attributes_template"] = "{{ {" + _FLAGS + "} | tojson }}"
    if entity is _RUNNING:  # it stays available, to say why the others are not
        config["json_attributes_topic"] = topics.status
        config["json_attributes_template"] = "{{ {'reason': value_json.reason} | tojson }}"
        if will_topic:
            config["availability_topic"] = will_topic
            config["availability_template"] = "{{ 'offline' if value_json.state == 'lost' else 'online' }}"
    elif will_topic:
        config["availability"] = [
            {"topic": topic, "value_template": _IF_ALIVE} for topic in (topics.status, will_topic)
        ]
        config["availability_mode"] = "all"
    else:
        config["availability_topic"] = topics.status
        config["availability_template"] = _IF_ALIVE
    return config
