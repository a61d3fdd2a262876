"""One sensor source fills all inputs of a model of `fpl` or `split`, or names those that it lacks."""

import pytest
from msgspec.structs import replace

from fog_agent.shared.config import AgentConfig
from fog_agent.shared.hardware_probes import measure_profile
from fog_agent.shared.source_config import SensorTopics, SiteBroker, SourceConfig
from fog_agent.worker.alarms.observations import Observer
from fog_common.wire.data.baselines import MAX_QUANTITIES
from fog_common.wire.serving.deployment import Signature, TensorSpec
from fog_learning.serving.inference.arrays import tensor_array
from support.sensors import FakeSensor, signature_of


def joint(**features: tuple[str, ...]) -> Signature:
    inputs = tuple(TensorSpec(name, "FP32", (-1, len(columns))) for name, columns in features.items())
    return signature_of(*next(iter(features.values())), inputs=inputs, input_features=features)


PRESS = joint(motor=("current",), ram=("force",))


def rows(sensor: FakeSensor) -> list[dict[str, list[float]]]:
    return [{each.name: tensor_array(each)[0].tolist() for each in example.inputs} for example in sensor.examples]


@pytest.mark.parametrize(
    ("model", "messages", "row"),
    [
        (PRESS, {"p/1": {"current": 1}, "p/2": {"force": 2}}, {"motor": [1], "ram": [2]}),
        (PRESS, {"p": {"force": 2, "current": 1}}, {"motor": [1], "ram": [2]}),
        (joint(a=("a.t",), b=("b.t",)), {"p/b": {"t": 2}, "p/a": {"t": 1}}, {"a": [1], "b": [2]}),
        (joint(a=("y", "x"), b=("x",)), {"p/x": 1, "p/y": 2}, {"a": [2, 1], "b": [1]}),
    ],
)
def test_each_set_of_readings_fills_all_inputs_once(model, messages, row):
    sensor = FakeSensor(model)
    for _ in range(3):
        sensor.wait(1)
        for topic, payload in messages.items():
            sensor.send(topic, payload)
    assert rows(sensor) == [row] * 3 and sensor.status == "live"


def test_the_status_names_what_has_not_arrived():
    sensor = FakeSensor(PRESS)
    assert "this one source must bring current (input motor), force (input ram);" in sensor.problem
    sensor.send("p/1", {"current": 1})
    sensor.wait(1)
    assert not sensor.examples and sensor.status != "live"
    assert "needs force (input ram), but the readings have 1.current; add the missing topics" in sensor.problem


def test_one_reading_does_not_stand_for_two_sensors_with_the_same_column():
    sensor = FakeSensor(joint(a=("a.t",), b=("b.t",)))
    sensor.send("p", {"t": 1})
    sensor.wait(1)
    assert not sensor.examples and "needs a.t (input a), b.t (input b)" in sensor.problem


def test_a_new_version_may_take_other_quantities_in_a_later_input():
    sensor = FakeSensor(PRESS)
    sensor.state.set_model(replace(PRESS, input_features={"motor": ("current",), "ram": ("stroke",)}))
    sensor.send("p", {"current": 1, "force": 2, "stroke": 3})
    assert rows(sensor) == [{"motor": [1], "ram": [3]}]


def test_an_alarm_has_curves_of_all_inputs_up_to_the_limit():
    model = joint(a=("x",), b=tuple(f"y{number}" for number in range(MAX_QUANTITIES)), c=("z",))
    sensor = FakeSensor(model)
    sensor.send("p", {name: number for number, name in enumerate(model.sensor_features)})
    observer = Observer(model, ())
    assert observer.names == model.sensor_features[:MAX_QUANTITIES]
    assert observer.point(sensor.examples[0], None, 1.0)[2 : 2 + MAX_QUANTITIES].tolist() == [*range(MAX_QUANTITIES)]


def test_a_node_announces_only_short_lists_of_topics(tmp_path):
    topics = {"press": "press/#", "many": tuple("abcde"), "long": "x" * 200}
    sources = {name: SourceConfig(mqtt=SensorTopics("plant", topic)) for name, topic in topics.items()}
    config = AgentConfig(node="pi-1", sources=sources, brokers={"plant": SiteBroker(host="localhost")})
    assert measure_profile(config, tmp_path, (), "").source_topics == {"press": ("press/#",)}
