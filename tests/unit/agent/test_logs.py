"""A worker's log is timestamped, rotated, read in chunks, and shared only as the node's policy allows."""

from __future__ import annotations

import queue
import sys
from pathlib import Path

import pytest

from fog_agent.daemon.effects import SendControl, SendLog
from fog_agent.daemon.node import worker_logs
from fog_agent.daemon.node.worker_logs import LogFile
from fog_agent.daemon.worker_processes import WorkerEvent, WorkerExited, WorkerProcesses
from fog_agent.shared.config import AgentConfig
from fog_agent.shared.policy import Policy
from fog_agent.worker.log_lines import ProgressLog
from fog_common.errors import WireError
from fog_common.system.logs import without_timestamp
from fog_common.wire.control import messages
from fog_common.wire.control.logs import MAX_LOG_CHUNK_BYTES, LogChunk, LogCursor, LogQuery
from fog_common.wire.control.messages import TaskState, WorkerState
from support.agent_core import new_core


@pytest.fixture
def log(tmp_path: Path) -> LogFile:
    (tmp_path / "logs").mkdir()
    return LogFile(tmp_path, "digits")


def read(log: LogFile, after: LogCursor | None = None, lines: int = 100) -> tuple[list[str], LogChunk]:
    chunk = log.read_chunk("pi-1", LogQuery("t", "digits", lines, after), running=True)
    return [without_timestamp(line) for line in chunk.text.decode().splitlines()], chunk


@pytest.mark.parametrize("burst", [1, 3, 7])
def test_a_reader_gets_every_line_once_across_rotations(log: LogFile, monkeypatch: pytest.MonkeyPatch, burst: int):
    monkeypatch.setattr(worker_logs, "MAX_LOG_BYTES", 250)
    seen, chunk = read(log)
    for first in range(0, 42, burst):
        for number in range(first, first + burst):
            log.append(str(number))
        more = True
        while more:
            lines, chunk = read(log, chunk.end)
            seen, more = seen + lines, chunk.has_more
            assert not chunk.gap
    assert seen == [str(number) for number in range(42)]
    assert read(log, lines=8)[0] == seen[-8:]
    for number in range(30):
        log.append(f"unread {number}")
    assert read(log, chunk.end)[1].gap


def test_a_log_chunk_is_bounded_and_has_complete_lines(log: LogFile):
    for _ in range(80):
        log.append("ü" * 1000)
    for after in (None, LogCursor()):
        lines, chunk = read(log, after)
        assert set(lines) == {"ü" * 1000} and MAX_LOG_CHUNK_BYTES / 2 < len(chunk.text) <= MAX_LOG_CHUNK_BYTES
        assert chunk.has_more == (after is not None)


def test_all_output_of_a_running_worker_is_stamped_and_rotated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(worker_logs, "MAX_LOG_BYTES", 10_000)
    events: queue.SimpleQueue[WorkerEvent] = queue.SimpleQueue()
    program = r"print('x' * 100_000); print('\x1b[2Jlast', end=''); raise SystemExit(3)"
    WorkerProcesses(
        AgentConfig("pi-1", worker_command=(sys.executable, "-c", program)), tmp_path, {}, events.put
    ).start("digits", 1)
    assert events.get(timeout=120) == WorkerExited("digits", 1, 3, "�[2Jlast")
    files = sorted((tmp_path / "logs").iterdir(), reverse=True)
    lines = [line for file in files for line in file.read_text().splitlines()]
    assert len(files) == 2 and all(file.stat().st_size < 15_000 for file in files)
    assert all(without_timestamp(line) != line for line in lines)
    assert lines[-1].endswith("WARNING agent pi-1: the worker ended: exit code 3: �[2Jlast")


def test_the_policy_may_keep_logs_on_the_node():
    query, willing, private = LogQuery("t", "digits"), new_core(), new_core(policy=Policy(logs=False))
    for core in (willing, private):
        core.on_message(query, "coordinator", 2.0)
    assert willing.take_effects() == [SendLog(query, running=False)]
    assert private.take_effects() == [
        SendControl(LogChunk("pi-1", "t", refusal="policy.logs is false in its agent's configuration"))
    ]


@pytest.mark.parametrize(
    "message",
    [
        LogQuery("t", "../secret"),
        LogQuery("t", "a", 1, LogCursor(1, -1)),
        LogChunk("a", "t", bytes(MAX_LOG_CHUNK_BYTES + 1)),
    ],
)
def test_the_decoder_rejects_other_files_bad_cursors_and_oversized_chunks(message: LogQuery | LogChunk):
    with pytest.raises(WireError):
        messages.decode(messages.encode(message))


def test_a_worker_logs_its_tasks_and_problems_sparingly():
    log_lines = ProgressLog()
    reports = [(TaskState("server", 1, round=now, finished=now > 12),) for now in range(15)] + [()]
    states = [WorkerState("digits", 1, "ready", tasks=tasks, problems=("disk full",)) for tasks in reports]
    texts = [note.text for now, state in enumerate(states) for note in log_lines.messages_for(now, state)]
    assert texts == [
        "server starts",
        "disk full",
        "server is in round 10",
        "server has finished",
        "server no longer runs here",
    ]
