"""A second real provider. `make test-openvino` puts ONNX Runtime's OpenVINO build first on the path."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from fog_agent.commands.check import check_providers
from fog_common.errors import ConfigError
from fog_common.system.child_process import child_pids
from fog_common.wire.api.requests import ReadJob
from fog_common.wire.serving.deployment import ProviderState
from fog_learning.serving.providers.comparison import TOLERANCE
from fog_learning.serving.runtime.onnx_backend import OnnxBackend
from fog_learning.validation.job_reader import job_from
from fog_testkit.fleets.guarded import MEMBER, GuardedFleet
from fogctl import app
from foglearn.fleet.broker import find_mosquitto
from foglearn.job_polling import poll
from support.broker import require_program
from support.echo_server import fetch, request_body
from support.exported import small_result
from support.providers import KINDS, load_model
from support.serving import serve_live, serving_job


def in_a_process(code: str) -> str:
    head = (
        "from fog_learning.serving.providers import child, sessions\n"
        "from fog_learning.serving.providers.survey import MATMUL_MODEL\n"
    )
    return subprocess.check_output([sys.executable, "-c", head + code], text=True)


@pytest.mark.parametrize("kind", KINDS)
def test_openvino_gives_the_answers_of_the_cpu(kind: str):
    job = job_from(serving_job())
    expected = load_model(OnnxBackend(job, {}, 1), kind)()
    compute = load_model(backend := OnnxBackend(job, {}, 1, providers=None), kind)
    assert (
        np.abs(compute() - expected).max()
        <= TOLERANCE["int8" if "int8" in kind else "float32"] * np.abs(expected).max()
    )
    assert backend.providers.state(1) == ProviderState(("openvino",))


def test_the_provider_check_lists_working_providers_and_refuses_missing_ones():
    assert check_providers(None) == "openvino, cpu"
    with pytest.raises(
        ConfigError, match="providers: cuda does not work: the installed build of ONNX Runtime lacks it"
    ):
        check_providers(["cuda", "openvino"])


def test_a_silent_fallback_to_the_cpu_gives_the_runtimes_reason():
    code = """
sessions._provider_chain = lambda *_: [("OpenVINOExecutionProvider", {"device_type": "GPU.9"})]
try:
    sessions.provider_session(MATMUL_MODEL, "openvino", 1)
except Exception as error:
    print(child.clean_error_message(str(error)))
"""
    assert in_a_process(code).startswith("[OpenVINO] Device GPU.9 is not available")


def test_one_thread_computes_if_the_job_allows_one():
    code = """
import glob, numpy, onnx
model = onnx.load_from_string(MATMUL_MODEL)
for dim in (dim for each in (*model.graph.input, *model.graph.output) for dim in each.type.tensor_type.shape.dim):
    dim.dim_value = 1024
session, x = sessions.provider_session(model.SerializeToString(), "openvino", 1), numpy.ones((1024, 1024), "f4")
ticks = lambda: {stat: int(open(stat).read().split()[13]) for stat in glob.glob("/proc/self/task/*/stat")}
before = ticks()
for _ in range(30):
    session.run([], {"x": x})
print(sorted(used - before.get(stat, 0) for stat, used in ticks().items()))
"""
    *others, busiest = json.loads(in_a_process(code))
    assert sum(others) < busiest / 4


def test_a_node_serves_through_openvino_and_falls_back_when_its_process_is_killed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    require_program("mosquitto", find_mosquitto())
    (file := tmp_path / "m.safetensors").write_bytes(small_result())
    (tmp_path / "fleet").mkdir()
    with GuardedFleet(
        tmp_path / "fleet", start_agents=False, agent_options={"backend": "torch", "providers": ["cuda", "openvino"]}
    ) as fleet:
        fleet.start_agent(MEMBER)

        def fogctl(*words: str) -> str:
            assert app.run([*words, "--config", str(fleet.lan / "fogctl-operator.yaml"), "--timeout", "120"]) == 0
            return " ".join(capsys.readouterr().out.split())

        def scores() -> list[float]:
            status, answer = fetch(
                url, "/v2/models/m/infer", request_body(name="input", shape=(1, 4), data=[1, 2, 3, 4])
            )
            assert status == 200, answer
            return list(answer["outputs"][0]["data"])

        def until(provider: str) -> None:
            end = time.monotonic() + 120.0
            job = poll(
                client,
                ReadJob("s"),
                lambda job: any(each.provider == provider for each in job.serving.nodes) or time.monotonic() > end,
            )
            assert provider in [each.provider for each in job.serving.nodes], job.serving

        with fleet.client(120.0) as client:
            fleet.wait_for_nodes(client, 1)
            fogctl("model", "push", str(file))
            url = serve_live(client, "m")[MEMBER]
            until("openvino")
            accelerated, provider_line = (
                scores(),
                "provider openvino (cuda: the installed build of ONNX Runtime lacks it)",
            )
            assert provider_line in fogctl("job", "status", "s") and provider_line in fogctl("node", "show", MEMBER)
            assert json.loads(fogctl("node", "show", MEMBER, "--json"))["data"]["workers"][0]["provider"] == "openvino"
            worker, provider = fleet.workers_of(MEMBER)
            assert child_pids(worker) == [provider]
            os.kill(provider, signal.SIGSEGV)
            assert scores() == pytest.approx(accelerated, abs=1e-5)
            until("cpu")
            assert "its process ended: Segmentation fault" in fogctl("job", "status", "s") and fleet.workers_of(
                MEMBER
            ) == [worker]
