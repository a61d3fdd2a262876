"""The model `baseline` behind a sensor, a request, `foglearn.load` and `fogctl predict`."""

import json
from types import SimpleNamespace

import numpy as np
import pytest
from msgspec.structs import replace

import foglearn
from fog_agent.shared.source_config import SensorTopics
from fog_agent.sources.sensor.state import SensorState
from fog_agent.worker.events.feed import Feed
from fog_agent.worker.http.request import parse_request
from fog_common.errors import ConfigError
from fog_common.wire.data.baselines import MachinePlace
from fog_common.wire.serving.deployment import TensorSpec
from fog_coordinator.serving.rollout_candidate import _breaking_changes
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.onnx_sessions import runtime_session
from foglearn.answers.local_model import LocalModel
from support.cli import run as fogctl
from support.machines import Trained, as_recording, cycling, hall, pump
from support.sensors import START, FakeSensor, signature_of

PLACE = MachinePlace("pi-1", "hall", "pumps", names_machines=True)
QUANTITIES = ["current", "flow", "pressure"]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    normal = hall(big=pump(cycling(1200)), small=pump(600, size=0.5).drop(columns="pressure"))
    return Trained(tmp_path_factory.mktemp("baseline"), as_recording(normal), places=[PLACE])


def clogged():
    table = pump(cycling(1500), seed=5).assign(fault=0)
    table.loc[600:839, "flow"] *= 0.6
    table.loc[600:839, "fault"] = 1
    return table


def served_events(trained, table, place=PLACE, topic="hall/{machine}", restarts=()):
    sensor, signature, topics = FakeSensor(), trained.model.signature, SensorTopics("plant", topic, time="at")
    sensor.state = SensorState(topics, place=place)
    sensor.state.set_model(signature)
    for row in table.sort_values("time", kind="stable").to_dict("records"):
        at = row["time"].timestamp()
        if at - START in restarts:
            sensor.restart(signature, SensorState(topics, place=place))
        sensor.now = 1000 + at - START
        readings = {name: row[name] for name in QUANTITIES if not np.isnan(row.get(name, np.nan))}
        is_named = "{" in topic
        sensor.send(topic.format(**row), readings | {"at": at} | ({} if is_named else {"device_id": row["machine"]}))
    worker = SimpleNamespace(
        served_versions=SimpleNamespace(signatures={1: signature}),
        submit_request=lambda request, deliver, _: deliver(trained.model.infer(request.inputs)[1]),
    )
    return [answer.fields for answer in Feed("pumps", "mqtt", None, worker, None, None)._ask([sensor.examples])]


def test_a_replayed_log_gets_the_answers_of_a_served_source(trained):
    small = pump(301, 3, size=0.5).drop(columns="pressure")
    later = hall(big=clogged().drop(range(1300, 1302))[:-1], small=small, new=pump(101, 4), bare=small)
    events, replayed = served_events(trained, later), trained.replay(later)["answers"]
    for machine, marks in {
        "big": ("own", True),
        "small": ("own", True),
        "new": ("fleet", False),
        "bare": ("fleet", False),
    }.items():
        live = [event for event in events if event["machine"] == machine]
        logged = [answer for answer in replayed if answer["row"].startswith(machine)]
        assert [event["ratio"] for event in live] == pytest.approx([answer["ratio"] for answer in logged])
        assert [event["anomaly"] for event in live] == [answer["anomaly"] for answer in logged]
        assert {(event["baseline"], event["learned"]) for event in live + logged} == {marks}
    assert any(event["anomaly"] and event["ratio"] < 1 for event in events)
    assert not any(event["anomaly"] and event["ratio"] < 0.5 for event in events)


def test_a_restart_that_loses_no_reading_changes_no_answer(trained):
    later = hall(big=clogged()[:900])
    assert served_events(trained, later, restarts=range(5, 900, 97)) == served_events(trained, later)


@pytest.mark.parametrize("lost", [9, 45, 100])
def test_a_gap_anywhere_in_the_cycle_raises_no_alarm_and_the_long_window_still_sees_a_stop(trained, lost):
    for at in range(305, 420, 20):
        healthy, stopped = (
            hall(big=pump(speed, seed=at)).drop(range(at, at + lost))
            for speed in (cycling(800), cycling(800) * (np.arange(800) < at))
        )
        assert not any(event["anomaly"] for event in served_events(trained, healthy, restarts=[at + lost]))
        if lost < 60:  # a new long window would need 240 rows
            assert served_events(trained, stopped[: at + 200], restarts=[at + lost])[-1]["anomaly"]


@pytest.mark.parametrize(("share", "anomalies"), [(1.0, [False] * 9), (0.6, [True] * 9), (0.94, [False] + [True] * 5)])
def test_across_a_gap_a_clear_fault_is_answered_at_once_and_a_slight_one_after_a_window(trained, share, anomalies):
    later = hall(small=pump(130, size=0.5).drop(columns="pressure")).drop(range(100, 110))
    later.loc[110:, "flow"] *= share
    events = served_events(trained, later, restarts=[110])[46:]
    assert [event["anomaly"] for event in events] == anomalies


def test_a_name_holds_within_its_site_and_an_id_only_on_its_node(trained, tmp_path):
    later = hall(big=pump(20))
    assert served_events(trained, later, replace(PLACE, node="pi-2"))[0]["learned"]
    assert not served_events(trained, later, replace(PLACE, site="yard"))[0]["learned"]
    place, both = MachinePlace("pi-1", "hall", "bus"), hall(d1=pump(60), d2=pump(60, size=2))
    by_id = Trained(tmp_path, as_recording(both), places=[place])
    assert {(each["series"], each["baseline"]) for each in served_events(by_id, both, place, "bus")} == {
        ("d1", "own"),
        ("d2", "own"),
    }
    assert {each["learned"] for each in served_events(by_id, both, replace(place, node="pi-2"), "bus")} == {False}


def ask(model, window, machine=None, datatype="FP64", by_name=False):
    data = np.where(np.isnan(window), None, window).tolist()
    inputs = [{"name": "input", "datatype": datatype, "shape": [1, *window.shape], "data": [data]}]
    if by_name:
        inputs = [
            {"name": name, "datatype": datatype, "shape": [1, len(row)], "data": row}
            for name, row in zip(QUANTITIES, data, strict=True)
        ]
    if machine:
        inputs.append({"name": "machine", "datatype": "BYTES", "shape": [1], "data": [machine]})
    request = parse_request(json.dumps({"inputs": inputs}).encode(), signature=model.signature)
    return flat_answers(model.signature, model.infer(request.inputs)[1].outputs)[0]


def window_of(table):
    return table[QUANTITIES].to_numpy(copy=True).T


@pytest.mark.parametrize("by_name", [False, True])
def test_an_answer_says_why_and_by_which_baseline(trained, by_name):
    answer = ask(trained.model, window_of(clogged()[610:640]), "big", "FP32", by_name)
    cause = answer["causes"][0]
    assert answer["anomaly"] and answer["ratio"] > 1 and (answer["baseline"], answer["learned"]) == ("own", True)
    assert (cause["quantity"], cause["measure"], cause["window"]) == ("flow", "level", "short")
    assert (cause["value"], cause["usual"]) == pytest.approx((54, 90), abs=1)
    unnamed = ask(trained.model, window_of(pump(10)), by_name=by_name)
    assert (unnamed["baseline"], unnamed["learned"]) == ("fleet", False)


def test_a_request_with_enough_rows_gets_the_long_window(trained):
    stopped = window_of(pump(np.zeros(240)))
    assert not ask(trained.model, stopped[:, 1:], "big")["anomaly"]
    assert ask(trained.model, stopped, "big")["causes"][0]["window"] == "long"


def test_what_is_missing_or_absurd_is_never_normal(trained):
    window = window_of(pump(10, size=0.5))
    assert ask(trained.model, window * 1e300, "small")["anomaly"]
    with pytest.raises(ConfigError, match="needs the last 10 readings"):
        ask(trained.model, window[:, :9])
    window[2] = np.nan
    assert not ask(trained.model, window, "small")["anomaly"]
    with pytest.raises(ConfigError, match="'pressure'"):
        ask(trained.model, window, "big")
    window[1, 4] = np.nan
    with pytest.raises(ConfigError, match="'flow' needs a number"):
        ask(trained.model, window, "small")


def test_torch_the_bare_file_and_the_pushed_file_agree_with_serving(trained, tmp_path):
    import torch

    window, content = window_of(clogged()[500:740]), trained.export.full_model_bytes
    foglearn.load(trained.file).save(tmp_path / "again.safetensors")
    for rows in (window, window[:, -10:]):
        score = foglearn.load(tmp_path / "again.safetensors", node="big")(torch.tensor(rows[None]))
        assert score.item() == pytest.approx(ask(trained.model, rows, "big")["score"])
    (scores,) = runtime_session(content).run(["score"], {"input": np.stack([window[:, -10:]] * 2)})
    assert scores == pytest.approx([ask(trained.model, window)["score"]] * 2)
    assert ask(LocalModel.of_export("pushed", export_source(content)), window, "big") == ask(
        trained.model, window, "big"
    )


def test_it_may_follow_a_model_with_longer_windows_and_fewer_outputs(trained):
    new = trained.model.signature
    inputs = (TensorSpec("input", "FP32", (-1, 3, 30)),)
    old = replace(
        signature_of(*QUANTITIES, windows=replace(new.windows, length=30), inputs=inputs), outputs=new.outputs[:2]
    )
    assert not list(_breaking_changes(old, new))
    assert list(_breaking_changes(new, old))
    assert list(_breaking_changes(replace(old, features=("current", "flow", "level")), new))


def test_predict_matches_another_programs_log_and_ends_with_its_alarms(trained, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(trained.folder)
    log = clogged().rename(
        columns={"time": "Timestamp", "flow": "Flow (l/min)", "current": "pump.current", "pressure": "PRESSURE"}
    )
    log.loc[1300:1310, "fault"] = 1
    log.to_csv(tmp_path / "december.csv", index=False)
    code, output, errors = fogctl(
        capsys, "predict", "m", str(tmp_path / "december.csv"), "--machine", "big", "--alarms", "--draw", str(tmp_path)
    )
    assert code == 0, errors
    text = " ".join(output.split())
    assert (
        "1 alarm: start length peak cause 2026-03-14T00:10:0" in text and " x flow 5" in text and " normal " not in text
    )
    assert "caught: 1 of 2. Alarms outside them: 0. Missed: 2026-03-14T00:21:40." in text
    assert (tmp_path / "december.png").read_bytes().startswith(b"\x89PNG")


def test_recurrences_join_only_if_they_come_soon_and_have_the_same_cause(trained):
    log = pump(1200, 2, size=0.5)
    for first, name in ((100, "flow"), (200, "current"), (300, "flow"), (1000, "flow")):
        log.loc[first : first + 30, name] *= 0.5
    alarms = trained.replay(log, "small")["alarms"]
    assert [(alarm["causes"][0]["quantity"], alarm["occurrences"]) for alarm in alarms] == [
        ("flow", 2),
        ("current", 1),
        ("flow", 1),
    ]
