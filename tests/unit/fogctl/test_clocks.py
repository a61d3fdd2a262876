"""What `doctor` and `enroll` make of clocks that differ."""

from __future__ import annotations

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from fog_common.errors import Refused
from fog_common.wire.api.attention import AttentionItem, AttentionList
from fog_common.wire.api.fleet import Pong
from fog_common.wire.api.requests import EnrolNodes
from fog_common.wire.clocks import DAY_S, format_utc
from fogctl.commands import doctor
from fogctl.commands.doctor import compare_clocks
from fogctl.commands.enroll import issue_enrolment_tokens
from foglearn.settings import Settings
from support.coordinator_host import CoordinatorHost

NOW, OFF = 1.8e9, 400 * DAY_S


def pong(now: float, **fields: Any) -> Pong:
    return Pong(
        now=now, nonce="", version="", started_at=None, nodes=1, nodes_online=1, jobs_active=0, denied=(), **fields
    )


@pytest.mark.parametrize(
    ("lead_s", "nodes", "expected"),
    [
        (3.0, {"a": -2.0}, [("ok", "agrees with the coordinator and 1 node")]),
        (
            OFF,
            {"a": -OFF, "b": -OFF},
            [
                (
                    "failed",
                    "the coordinator's clock says 2028-02-19 08:00 UTC, 400 days ahead of this machine and 2 nodes",
                )
            ],
        ),
        (-600.0, {}, [("warning", "10 minutes behind this machine")]),
        (OFF, {"a": 0.0}, [("warning", "this machine's clock is 400 days behind those of the coordinator and 1 node")]),
        (
            0.0,
            {"a": 0.0, **dict.fromkeys("bcde", -OFF)},
            [("ok", "1 node"), ("warning", "b, c, d and 1 more: 400 days behind the coordinator")],
        ),
        (
            -OFF,
            {"a": OFF, "b": OFF + 7200},
            [("failed", "400 days behind"), ("warning", "b: 2 hours ahead of this machine")],
        ),
    ],
)
def test_doctor_names_the_clock_that_disagrees_with_the_others(
    lead_s: float, nodes: dict[str, float], expected: list[tuple[str, str]]
):
    for finding, (state, words) in zip(compare_clocks(pong(NOW + lead_s, clocks=nodes), NOW), expected, strict=True):
        assert finding.state == state and words in finding.found and (state == "ok" or "timedatectl" in finding.do)


def test_doctor_fails_once_for_the_coordinators_disk():
    item = AttentionItem(kind="coordinator", severity="problem", text="It is full.", next_step="Mend it.")
    replies = {
        "ping": pong(time.time(), disk="it is full", troubles=("it is full",)),
        "attention": AttentionList(now=time.time(), items=(item,)),
    }
    client: Any = SimpleNamespace(ask=lambda request: replies[request.command])
    assert [(check.name, check.state) for check in doctor._check_coordinator(client)] == [
        ("coordinator", "ok"),
        ("disk", "failed"),
        ("clocks", "ok"),
    ]


def test_format_utc_agrees_with_strftime():
    for at in (0.0, 951_782_400.0, 978_307_199.0, NOW, 4_107_542_400.0, 253_402_300_799.0):
        assert format_utc(at) == time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))


def test_enroll_prints_no_line_for_a_certificate_that_has_expired(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    machine = CoordinatorHost(tmp_path, monkeypatch)
    machine.start(-OFF)
    settings = Settings(user="ada", identity=machine.identities.issue("ada", "operator"))
    client: Any = SimpleNamespace(
        settings=settings, timeout_s=1.0, signer=None, ask=lambda request: machine.ask(request).body
    )
    with pytest.raises(Refused, match=r"would issue certificates that ended on .* set the wrong clock"):
        issue_enrolment_tokens(client, EnrolNodes(("pi-1",), "t1"))
    machine.clock_error_s = 0.0
    assert len(issue_enrolment_tokens(client, EnrolNodes(("pi-1",), "t2"))[1]) == 1
    machine.stop()
