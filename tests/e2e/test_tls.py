"""A fleet on the files of `fogctl broker init`, from which nodes are revoked."""

from __future__ import annotations

import os
import signal
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from e2e.conftest import PATIENCE_S, SecureFleet
from fog_common.bus.backoff import Backoff
from fog_common.bus.base import BrokerConfig, Connected, Disconnected
from fog_common.bus.mqtt import MqttBus
from fog_common.wire import topics
from fogctl import app
from foglearn.fleet.broker import find_mosquitto
from support.broker import Inbox, first_event, require_program

MAX_REVOCATION_S = 5.0


def test_a_revoked_node_is_out_within_five_seconds_and_its_task_is_placed_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    require_program("mosquitto", find_mosquitto())
    with (
        SecureFleet(tmp_path, 3, backend="standin", coordinator_options={"nodes": None}) as fleet,
        fleet.client(PATIENCE_S) as client,
    ):
        options = ["--config", str(fleet.broker_dir / "fogctl-operator.yaml"), "--timeout", str(PATIENCE_S)]
        fleet.wait_for_nodes(client, 4)
        job = fleet.submit(client, train={"rounds": 100_000})
        fleet.in_round(client, job, 3)
        node = server(client.request("job.status", job=job))["node"]
        files = fleet.broker_dir / f"node-{node}"
        access = BrokerConfig(
            port=fleet.broker_config.port,
            tls_ca=str(fleet.identities.ca),
            tls_cert=f"{files}.crt",
            tls_key=f"{files}.key",
        )
        with closing(MqttBus(access, "thief", inbox := Inbox(), backoff=Backoff(initial_s=0.2, max_s=0.2))) as thief:
            thief.subscribe(broadcasts := topics.BROADCAST.filter(fleet=fleet.fleet))
            thief.start()
            assert inbox.next(Connected).refused == ()
            began = time.monotonic()
            assert app.run(["node", "revoke", node, *options]) == 0
            inbox.next(Disconnected)
            out_s = time.monotonic() - began
            moved = fleet.until(
                client,
                job,
                lambda status: server(status)["node"] != node and server(status)["live"],
                "new place of the server",
            )
            placed_s = time.monotonic() - began
            assert (again := inbox.next(Connected)).refused == (broadcasts,) and again.all_refused
        fleet.whole_round(client, job, 3)
        assert (
            f"{node}: revoked, and removed from {job}; the broker has ended its connections" in capsys.readouterr().out
        )
        with capsys.disabled():
            print(  # noqa: T201
                f"\nrevoked: out after {out_s:.2f} s, its task runs on {server(moved)['node']} after {placed_s:.2f} s"
            )
        assert max(out_s, placed_s) <= MAX_REVOCATION_S

        assert app.run(["broker", "crl", str(fleet.broker_dir / "revoked.crl"), *options]) == 0
        os.kill(fleet.broker.pid, signal.SIGHUP)
        deadline = time.monotonic() + PATIENCE_S
        while "is revoked" not in getattr(event := first_event(access), "reason", ""):
            assert time.monotonic() < deadline, event
        assert event.revoked
        assert isinstance(first_event(fleet.access("agent-1")), Connected)
        assert client.request("ping")["troubles"] == []
        assert [entry["what"] for entry in client.request("audit")["entries"] if entry["verb"] == "node.revoke"] == [
            node
        ]


def server(status: dict[str, Any]) -> dict[str, Any]:
    return next(task for task in status["tasks"] if task["task"] == "server")
