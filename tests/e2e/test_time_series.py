"""A forecast on a real fleet, from the raw table to the served answer."""

from __future__ import annotations

import json

import numpy as np
import pytest

from fog_common.wire.data.windows import Windowing
from fog_learning.data import LoadOptions
from fog_learning.data.requests.prediction_inputs import load_prediction_inputs
from fog_testkit.fleets.guarded import MEMBER, GuardedFleet
from foglearn.fleet.broker import find_mosquitto
from support.broker import require_program
from support.echo_server import fetch, request_body
from support.example_projects import fogctl
from support.serving import serve_live
from support.time_series import WINDOWS, write_log


@pytest.mark.slow
def test_infer_and_http_give_the_answers_of_predict(tmp_path, monkeypatch, capsys):
    require_program("mosquitto", find_mosquitto())
    log = write_log(tmp_path / "data" / "log" / "log.csv", 100)
    data = {"name": "log", "label": "flow", "ignore": ["state", "count"], "windows": WINDOWS | {"forecast": 2}}
    job = {
        "name": "m",
        "method": {"name": "fedavg"},
        "model": {"name": "cnn"},
        "data": data,
        "loss": "mse",
        "train": {"rounds": 2},
    }
    (tmp_path / "job.yaml").write_text(json.dumps(job))
    monkeypatch.setenv("FOGLEARN_DATA", str(tmp_path / "data"))
    fogctl(capsys, "sim", tmp_path / "job.yaml", "--local", "--out", tmp_path)
    predicted = fogctl(capsys, "predict", tmp_path / "m.safetensors", log)
    expected = [each["answer"] for each in predicted["answers"]]

    with GuardedFleet(tmp_path / "fleet", start_agents=False, agent_options={"backend": "torch"}) as fleet:
        fleet.start_agent(MEMBER)
        options = "--config", fleet.lan / "fogctl-operator.yaml", "--timeout", 120
        with fleet.client(120.0) as client:
            fleet.wait_for_nodes(client, 1)
            fogctl(capsys, "model", "push", tmp_path / "m.safetensors", *options)
            url = serve_live(client, "m")[MEMBER]
        served = fogctl(capsys, "infer", "m", log, *options)
        assert [each["row"] for each in served["answers"]] == [each["row"] for each in predicted["answers"]]
        np.testing.assert_allclose([each["answer"] for each in served["answers"]], expected, atol=1e-3)
        assert served["rmse"] == pytest.approx(predicted["rmse"], rel=1e-4)

        metadata = fetch(url, "/v2/models/m")[1]
        parameters = {key: json.loads(value) for key, value in metadata["parameters"].items()}
        x = load_prediction_inputs(
            log,
            LoadOptions(
                features=tuple(parameters["features"]), regression=True, windows=Windowing(**parameters["windows"])
            ),
            (2, 8),
        ).x
        request = request_body(name="input", shape=x.shape, datatype=metadata["inputs"][0]["datatype"], data=x.tolist())
        status, answer = fetch(url, "/v2/models/m/infer", request)
        assert status == 200, answer
        np.testing.assert_allclose(answer["outputs"][0]["data"], np.ravel(expected), atol=1e-3)
