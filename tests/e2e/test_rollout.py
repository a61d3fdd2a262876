"""A rollout on a fleet of real processes with onnxruntime, and what metrics and logs then hold."""

from __future__ import annotations

import json
import time
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import PATIENCE_S, Fleet
from fog_common.system.ports import free_port
from fog_common.wire.api.requests import ReadJob, ReadLog, ReadRollout
from fog_common.wire.api.rollouts import ENDED_ROLLOUT_PHASES
from fogctl.app import run
from support.echo_server import fetch
from support.exported import small_result
from support.serving import serve_live

MARKER = 73519.25
"""In every request, as a number or in a text."""


def body(*data: object, name: str = "input") -> bytes:
    return json.dumps(
        {"inputs": [{"name": name, "datatype": "FP32", "shape": [1, 4], "data": data}], "parameters": {"note": MARKER}}
    ).encode()


GOOD = body(MARKER, 1, 2, 3)
BAD = [
    body(MARKER),
    body(f"x{MARKER}", 1, 2, 3),
    body(MARKER, 1e99, 2, 3),
    body(MARKER, 1, 2, 3, name=str(MARKER)),
    GOOD[:-1],
]


def metrics_page(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=60) as answer:
        return str(answer.read().decode())


def test_a_rollout_and_a_rollback_succeed_and_no_input_reaches_a_metric_or_a_log(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    def fogctl(*arguments: str) -> Any:
        code = run([*arguments, "--broker", f"127.0.0.1:{fleet.broker_config.port}", "--timeout", "60", "--json"])
        printed = json.loads(capsys.readouterr().out)
        assert code == 0, printed
        return printed["data"]

    def version() -> str:
        status, answer = fetch(url, "/v2/models/m/infer", GOOD)
        assert status == 200, answer
        return str(answer["model_version"])

    with (
        Fleet(tmp_path, 1, backend="standin", start_agents=False, log_level="DEBUG") as fleet,
        fleet.client(60.0) as client,
    ):
        fleet.start_agent("agent-1", backend="torch", heartbeat_s=0.5, metrics_port=(agent_port := free_port()))
        fleet.wait_for_nodes(client, 1)
        for job in ("first", "second"):
            (tmp_path / "m.safetensors").write_bytes(small_result(job=job))
            fogctl("model", "push", str(tmp_path / "m.safetensors"))
        url = serve_live(client, "m:1")["agent-1"]
        assert [fetch(url, "/v2/models/m/infer", content)[0] for content in BAD] == [400] * len(BAD)
        assert fetch(url, f"/v2/models/{MARKER}/infer", GOOD)[0] == 404
        fogctl(
            "rollout", "m:2", "--no-wait", "--min-requests", "20", "--max-slowdown", "1000"
        )  # times on a shared machine prove nothing
        deadline = time.monotonic() + 3 * PATIENCE_S
        while (status := client.ask(ReadRollout())).phase not in ENDED_ROLLOUT_PHASES:
            assert version() in ("1", "2") and time.monotonic() < deadline, status.line
            client.process_next_event(time.monotonic() + 0.02)
        assert (status.line, version()) == ("m:2 has replaced m:1", "2")
        assert (fogctl("rollout", "m", "--rollback")["answering"], version()) == ({"1": 1}, "1")
        counted = f'fog_serving_errors_total{{job="s",reason="bad_input"}} {len(BAD)}.0'
        while any(counted not in text for text in [metrics_page(fleet.metrics_port), metrics_page(agent_port)]):
            assert time.monotonic() < deadline
            client.process_next_event(time.monotonic() + 0.2)
        texts = [
            metrics_page(fleet.metrics_port),
            metrics_page(agent_port),
            repr(client.ask(ReadLog("s"))),
            repr(client.ask(ReadJob("s")).serving),
        ]
    assert (
        'stage="network"' in texts[0]
        and 'fog_serving_latency_seconds_count{job="s",stage="network"} 0.0' not in texts[0]
    )
    logs = [path.read_text() for path in tmp_path.rglob("*.log")]
    assert any("ready job=s" in text for text in logs), "the worker's log is among them"
    assert [text for text in (*texts, *logs) if str(MARKER) in text or "7.351925e+04" in text] == []
