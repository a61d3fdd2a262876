"""An anomaly job on real nodes with their own tables, from the job file to the served answer."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from fogctl.session import Session
from foglearn.fleet.broker import find_mosquitto
from foglearn.fleet.local_fleet import LocalFleet
from support.anomalies import JOB, pump_readings, write_pumps
from support.broker import require_program
from support.cli import data_of, run
from support.echo_server import fetch, request_body
from support.serving import serve_live


@pytest.mark.slow
def test_a_served_anomaly_model_gives_the_same_answers_as_predict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    require_program("mosquitto", find_mosquitto())
    rows = np.concatenate([pump_readings(20, seed=1), pump_readings(5, seed=2, broken=True)])
    monkeypatch.chdir(tmp_path)
    write_pumps(tmp_path / "normal.csv", pump_readings(1000, seed=0))
    write_pumps(tmp_path / "new.csv", rows)
    job = JOB | {"data": {"name": "pumps", "local": True}, "model": {**JOB["model"], "input_shape": [4]}}
    Path("job.yaml").write_text(json.dumps(job))
    options = {"datasets": {"pumps": str(tmp_path / "normal.csv")}}
    with LocalFleet(tmp_path / "fleet", 2, agent_options=options) as fleet, fleet.client(120.0) as client:

        def fogctl(words: str) -> tuple[int, str]:
            code, out, err = run(capsys, *words.split())
            return code, err if code else out

        monkeypatch.setattr(Session, "client", lambda *_: fleet.client(120.0))
        fleet.wait_for_nodes(client, 2)
        for words in ("submit job.yaml --wait", "job result pumps"):
            code, output = fogctl(words)
            assert code == 0, output
        assert "for 10 % false alarms, from round 4" in fogctl("model show pumps")[1]
        url = next(iter(serve_live(client, "pumps").values()))
        served = data_of(fogctl("infer pumps new.csv --json")[1])
        status, posted = fetch(
            url, "/v2/models/pumps/infer", request_body(name="input", shape=rows.shape, data=rows.tolist())
        )
    assert status == 200, posted
    expected = data_of(run(capsys, "predict", "pumps.safetensors", "new.csv", "--json")[1])["answers"]
    assert served["answers"] == [each | {"score": pytest.approx(each["score"], rel=1e-3)} for each in expected]
    outputs = {each["name"]: each["data"] for each in posted["outputs"]}
    assert outputs == {
        "score": pytest.approx([each["score"] for each in expected], rel=1e-3),
        "anomaly": [each["anomaly"] for each in expected],
    }
    assert all(outputs["anomaly"][20:]) and not all(outputs["anomaly"])
