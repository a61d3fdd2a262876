"""Requests to a real worker, over HTTP and over a broker with the access list of `fogctl broker init`."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from fog_agent.worker.http.request import JSON_LENGTH_HEADER
from fog_common.wire.api.requests import ReadJob
from fog_learning.serving.inference.messages import InferTensor
from fog_testkit.fleets.guarded import MEMBER, GuardedFleet
from fogctl import app
from foglearn.fleet.broker import find_mosquitto
from foglearn.inference import InferenceClient
from foglearn.job_polling import poll
from support.broker import require_program
from support.echo_server import fetch, request_body
from support.exported import small_result
from support.serving import serve_live

INFER = "/v2/models/m/infer"
ROW = np.array([[1, 2, 3, 4]], "f4")


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    require_program("mosquitto", find_mosquitto())
    with GuardedFleet(
        tmp_path_factory.mktemp("fleet"), start_agents=False, agent_options={"backend": "torch"}
    ) as fleet:
        fleet.start_agent(MEMBER)
        yield fleet


@pytest.fixture(scope="module")
def url(fleet):
    (file := fleet.folder / "m.safetensors").write_bytes(small_result())
    with fleet.client(120.0) as client:
        fleet.wait_for_nodes(client, 1)
        assert app.run(["model", "push", str(file), *options(fleet)]) == 0
        return serve_live(client, "m")[MEMBER]


def options(fleet) -> list[str]:
    return ["--config", str(fleet.lan / "fogctl-operator.yaml"), "--timeout", "120"]


def outputs(url, rows):
    status, answer = fetch(url, INFER, request_body(name="input", shape=rows.shape, data=rows.tolist()))
    assert status == 200, answer
    return {each["name"]: each["data"] for each in answer["outputs"]}


def test_fogctl_without_torch_and_tritonclient_get_the_same_class(fleet, url):
    code = f"""
import sys, numpy
from fogctl.app import run
assert run(sys.argv[1:]) == 0 and "torch" not in sys.modules
from tritonclient import http
row = http.InferInput("input", [1, 4], "FP32").set_data_from_numpy(numpy.array({ROW.tolist()}, "f4"))
print(http.InferenceServerClient({url.removeprefix("http://")!r}).infer("m", [row]).as_numpy("class")[0].decode(), end="")
"""
    output = subprocess.check_output(
        [sys.executable, "-c", code, "infer", "m", "-", "--json", *options(fleet)], input="1,2,3,4", text=True
    )
    ours, _, theirs = output.rpartition("\n")
    assert [json.loads(ours)["data"]["answers"][0]["answer"]] == [theirs] == outputs(url, ROW)["class"]


def test_concurrent_sessions_with_the_same_request_ids_each_get_the_right_answers(fleet, url):
    def session(seed):
        with fleet.client(120.0) as client:
            model = InferenceClient(client, "m")
            for id, count in enumerate([1] * 10 + [30_000] * (seed < 2)):
                rows = np.random.default_rng([seed, id]).normal(size=(count, 4)).astype("f4")
                _, answer = model.infer([InferTensor("input", "FP32", rows.shape, rows.tobytes())], str(id), 120.0)
                np.testing.assert_allclose(
                    np.frombuffer(answer.outputs[0].data, "f4"), outputs(url, rows)["output"], atol=1e-5
                )

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(session, range(6)))


def test_bad_tensors_stop_nothing_and_reach_no_log(fleet, url):
    pids, head = (
        fleet.pids_by_node(),
        request_body(name="input", shape=[1, 4], data=None, parameters={"binary_data_size": 16}),
    )
    for content, headers, words in (
        (head + np.array([7654321, 0, 0, np.nan], "f4").tobytes(), {JSON_LENGTH_HEADER: len(head)}, "NaN"),
        (request_body(name="input", data=[7654321, 0]), {}, "takes [-1, 4]"),
        (request_body(name="input", shape=[1, 4], datatype="INT64", data=[7654321] * 4), {}, "takes FP32"),
    ):
        status, answer = fetch(url, INFER, content, headers)
        assert status == 400 and words in answer["error"]
    assert (
        outputs(url, ROW)
        and fleet.pids_by_node() == pids
        and "7654321" not in fleet.worker_log(MEMBER, "s") + fleet.log(MEMBER)
    )


def test_the_url_answers_again_after_the_agent_is_killed_and_restarted(fleet, url):
    before = outputs(url, ROW)
    with fleet.client(120.0) as client:
        fleet.kill(MEMBER, signal.SIGKILL)
        poll(client, ReadJob("s"), lambda status: not any(node.version for node in status.serving.nodes))
        fleet.start_agent(MEMBER)
        poll(client, ReadJob("s"), lambda status: any(node.version for node in status.serving.nodes))
    assert outputs(url, ROW) == before
