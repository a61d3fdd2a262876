"""`breakpoint()` in a Learner and a Strategy, with `fogctl sim` on a pseudo-terminal."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from support.learner_jobs import PROJECT

CODE = """\
import pdb
import foglearn
from linear import Linear

class Mine(Linear):
    def train(self, weights, round):
        slot = self.context.slot
        if round.number == 2:
            print("before the stop")
            breakpoint()
        return super().train(weights, round)

class Mean(foglearn.Strategy):
    def aggregate(self, weights, updates, state):
        if updates.round == 3:
            pdb.set_trace()
        return updates.mean()
"""
JOB = """\
name: mine
method: {name: fedavg}
learner: {import: "mine:Mine"}
strategy: {import: "mine:Mean"}
train: {rounds: 3}
"""
ON_TERMINAL = "import fcntl, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); from fogctl.app import main; main()"
WAIT_S = 60


class Terminal:
    def __init__(self, fd: int, process: subprocess.Popen[bytes]) -> None:
        self._fd, self.process = fd, process

    def read(self, end: bytes | None = b"(Pdb) ") -> str:
        """Return the output up to `end`, or up to the end of the command."""
        shown = b""
        while end is None or end not in shown:
            assert select.select([self._fd], [], [], WAIT_S)[0], shown
            try:
                shown += os.read(self._fd, 1 << 16)
            except OSError:
                assert end is None, shown
                break
        return shown.decode()

    def type(self, keys: str, end: bytes | None = b"(Pdb) ") -> str:
        os.write(self._fd, keys.encode())
        return self.read(end)


@contextlib.contextmanager
def simulation(folder: Path, *options: str, stdout: int | None = None) -> Iterator[Terminal]:
    for name, text in {"linear.py": (PROJECT / "linear.py").read_text(), "mine.py": CODE, "job.yaml": JOB}.items():
        (folder / name).write_text(text)
    ours, theirs = pty.openpty()
    command = [sys.executable, "-c", ON_TERMINAL, "sim", str(folder / "job.yaml"), "--nodes", "2", *options]
    env = {**os.environ, "TERM": "xterm", "PYTHONBREAKPOINT": ""}
    with subprocess.Popen(
        command, stdin=theirs, stdout=stdout or theirs, stderr=theirs, env=env, start_new_session=True
    ) as process:
        os.close(theirs)
        try:
            yield Terminal(ours, process)
        finally:
            process.kill()
            os.close(ours)


def test_each_slot_and_the_strategy_get_a_prompt(tmp_path):
    with simulation(tmp_path, "--local") as terminal:
        first = terminal.read()
        assert re.search(
            r"before the stop.*stopped in train \(slot 0, round 2\).*mine\.py\(1[01]\)train", first, re.DOTALL
        ), first
        assert first.endswith("(Pdb) ")
        assert "100\r\n(Pdb)" in terminal.type("p slot + 100\n")
        assert "(slot 1, round 2)" in terminal.type("c\n")
        assert "101\r\n(Pdb)" in terminal.type("p slot + 100\n")
        assert "the Strategy has stopped in aggregate" in terminal.type("c\n")
        assert "3 of 3" in terminal.type("c\n", end=None)
        assert terminal.process.wait(WAIT_S) == 0


@pytest.mark.parametrize(
    "keys",
    ["q\n", pytest.param("\x03", marks=pytest.mark.slow), pytest.param("\x04", marks=pytest.mark.slow)],
    ids=repr,
)
def test_quitting_ends_the_simulation_and_its_processes(tmp_path, keys):
    with simulation(tmp_path) as terminal:
        terminal.read()
        process = psutil.Process(terminal.process.pid)
        children = process.children(recursive=True)
        while (
            process.status() == psutil.STATUS_RUNNING
        ):  # Python's readline misses a signal that comes before it waits for a key
            os.sched_yield()
        last = terminal.type(keys, end=None)
        assert terminal.process.wait(WAIT_S) == 130
        assert "interrupted" in last and "BdbQuit" not in last and "Traceback" not in last
        assert children and not psutil.wait_procs(children, WAIT_S)[1]


@pytest.mark.slow
def test_the_prompt_stays_out_of_a_piped_result(tmp_path):
    with simulation(tmp_path, "--json", stdout=subprocess.PIPE) as terminal:
        terminal.read()
        terminal.type("c\n")
        terminal.type("c\n")
        terminal.type("c\n", end=None)
        assert json.load(terminal.process.stdout)["status"] == "ok"
