"""What stays on a node: the end of a crashed worker's output, the log of a private job, and the texts for `fog-agent
check`.
"""

from __future__ import annotations

import os
import queue
import sys
from pathlib import Path
from typing import Any

import pytest

from fog_agent.daemon.effects import SendControl, SendLog
from fog_agent.daemon.node.worker_logs import LogFile
from fog_agent.daemon.worker_processes import WorkerEvent, WorkerExited, WorkerProcesses
from fog_agent.shared import withheld_errors
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.policy import Policy
from fog_common.privacy.budget import PrivacyBudget
from fog_common.wire.control.logs import PRIVATE_LOG_REFUSAL, LogChunk, LogQuery
from fog_common.wire.control.messages import DesiredJob, Placement
from support.agent_core import new_core

BUDGETS = {"ward": PrivacyBudget(8)}
QUERY = LogQuery("t", "ward")
CRASH = """
import socket, sys
pipe, received = socket.socket(fileno=int(sys.argv[-1])), b""
while b"assign" not in received:
    received += pipe.recv(65536)
raise SystemExit("kestrel")
"""


@pytest.mark.parametrize(
    ("spec", "policy", "private"),
    [
        ({"privacy": {"dp": {"epsilon": 1}}}, Policy(), True),
        ({}, Policy(privacy_budgets=BUDGETS), True),
        ({"learner": {"import": "own:Learner"}}, Policy(), False),
        ({"models": {"small": {"model": {"import": "own:Net"}}}}, Policy(), False),
    ],
)
def test_the_last_output_of_a_worker_stays_on_the_node(
    tmp_path: Path, spec: dict[str, Any], policy: Policy, private: bool
) -> None:
    events: queue.SimpleQueue[WorkerEvent] = queue.SimpleQueue()
    workers = WorkerProcesses(
        AgentConfig("pi-1", worker_command=(sys.executable, "-c", CRASH), policy=policy), tmp_path, {}, events.put
    )
    workers.start("ward", 1)
    workers.assign("ward", DesiredJob("ward", spec, Placement("ward", 1, "", ())))
    assert events.get(timeout=120) == WorkerExited(
        "ward", 1, 1, "its last output may quote rows; run `fog-agent check` on the node for the details"
    )
    assert [each.error for each in withheld_errors.read_withheld_errors(tmp_path)] == [
        "its worker ended: exit code 1: kestrel"
    ]
    log = LogFile(tmp_path, "ward")
    assert log.read_chunk("pi-1", QUERY, running=False).refusal == (PRIVATE_LOG_REFUSAL if private else "")
    assert b"kestrel" in log.read_chunk("pi-1", QUERY, running=False, share_private=True).text
    log.remove()
    assert list((tmp_path / "logs").iterdir()) == []


def test_a_node_with_a_privacy_budget_shares_logs_only_if_its_policy_allows_it() -> None:
    silent, willing = (
        new_core(policy=Policy(privacy_budgets=BUDGETS)),
        new_core(policy=Policy(privacy_budgets=BUDGETS, logs=True)),
    )
    for core in (silent, willing):
        core.on_message(QUERY, "coordinator", 2.0)
    assert silent.take_effects() == [SendControl(LogChunk("pi-1", "t", refusal=PRIVATE_LOG_REFUSAL))]
    assert willing.take_effects() == [SendLog(QUERY, running=False)]


def test_only_the_newest_errors_of_the_newest_jobs_are_kept(tmp_path: Path) -> None:
    for number in range(12):
        for error in "abcdd":
            withheld_errors.record(tmp_path, f"job-{number}", error)
        os.utime(tmp_path / "errors" / f"job-{number}.json", (number, number))
    kept = {(each.job, each.error) for each in withheld_errors.read_withheld_errors(tmp_path)}
    assert kept == {(f"job-{number}", error) for number in range(2, 12) for error in "bcd"}
    assert (tmp_path / "errors").stat().st_mode & 0o077 == 0


def test_a_torn_file_hides_no_other_error(tmp_path: Path) -> None:
    withheld_errors.record(tmp_path, "a", "whole")
    (tmp_path / "errors" / "b.json").write_text('[{"job"')
    assert [each.error for each in withheld_errors.read_withheld_errors(tmp_path)] == ["whole"]
