"""Follows a tutorial page as its reader would, for tests that the tutorials work as written."""

from __future__ import annotations

import json
import os
import queue
import re
import shlex
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import foglearn
from support.broker import require_program
from support.commands import TIMEOUT_S, CommandRunner
from support.pages import DOCS, Block, blocks

DEMO_SILENCE_S = 600
"""How long the demo may print nothing before the test fails."""


class TutorialReader:
    """Runs the shell and Python blocks of a page, and saves other blocks that have a title as files of that name.

    Placeholders such as PORT, FILE and URL get the values of the running demo fleet. A Python block must print what its
    comments say. `printed` holds the output of each shell command.
    """

    def __init__(self, commands: CommandRunner) -> None:
        self.commands = commands
        self.printed = dict[str, str]()
        self.demo: subprocess.Popen[str] | None = None
        self.agent: subprocess.Popen[str] | None = None
        self.demo_output = ""
        self.page: subprocess.Popen[str] | None = None
        self.page_link = ""
        self._exports: dict[str, str] = {}
        self._demo_lines = queue.SimpleQueue[str]()

    def follow(self, *steps: Block) -> None:
        for block in steps:
            if block.language == "sh":
                for line in block.text.splitlines():
                    self.type(line.partition("#")[0].strip())
            elif block.language == "python":
                printed = self.run(f"python -c {shlex.quote(block.text)}")
                assert printed.splitlines() == re.findall(r"print\(.*\)  # (.*)", block.text)
            elif block.title:
                (self.commands.home / block.title).write_text(self._with_ports(block.text))

    def wait_for_demo(self, pattern: str) -> str:
        """Return the next line that the demo prints and that contains this regular expression."""
        while not re.search(pattern, line := self._next_demo_line()):
            pass
        return line

    def wait_until(self, command: str, pattern: str) -> str:
        """Repeat a command until its output contains this regular expression, and return that output."""
        deadline = time.monotonic() + DEMO_SILENCE_S
        while not re.search(pattern, (result := self.commands.run(command)).stdout):
            assert time.monotonic() < deadline, f"{command}\n{result.stdout}{result.stderr}"
        return result.stdout

    def lasting_alarm(self) -> dict:
        """Wait for an open anomaly in which a made-up pump has shown all of its state."""

        def lasting(data):
            alarms = (each for each in data["alarms"] if each["kind"] == "anomaly" and not each["provisional"])
            return [each for each in alarms if each["ended_at"] is None and data["now"] > each["started_at"] + 7]

        return self._poll("fogctl alarms", lasting)[0]

    def skip_demo_output(self) -> None:
        while not self._demo_lines.empty():
            self._next_demo_line()

    def _poll(self, command: str, find):
        deadline = time.monotonic() + DEMO_SILENCE_S
        while not (found := find(data := json.loads(self.run(f"{command} --json"))["data"])):
            assert time.monotonic() < deadline, data
            time.sleep(0.5)
        return found

    def _next_demo_line(self) -> str:
        line = self._demo_lines.get(timeout=DEMO_SILENCE_S)
        assert line, "the demo has ended"
        self.demo_output += line
        print(line, end="")  # noqa: T201  # for the report of a failed test
        return line

    def _start_demo(self, line: str) -> None:
        self.demo = self.commands.start(line, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        threading.Thread(target=self._read_demo, daemon=True).start()
        while len(self._exports) < 2:
            self._exports |= re.findall(r"export (\w+)=(.*)", self._next_demo_line())

    def _read_demo(self) -> None:
        with self.demo.stdout as lines:
            for line in lines:
                self._demo_lines.put(line)
        self._demo_lines.put("")

    def _start_agent(self, line: str) -> None:
        """Start the reader's own agent, as in a further terminal, and wait until it has joined the demo's fleet."""
        self.agent = self.commands.start(line)
        node = re.search(r"^node: (.*)", (self.commands.home / "agent.yaml").read_text(), re.MULTILINE)[1]
        while not re.search(rf"{node} .*online", self.run("fogctl node list")):
            assert self.agent.poll() is None, "the agent has ended"

    def _start_page(self, line: str) -> None:
        self.page = self.commands.start(f"{line} --no-browser", stdout=subprocess.PIPE)
        self.page_link = next(printed for printed in self.page.stdout if printed.startswith("http"))

    def stop_page(self) -> None:
        self.page.send_signal(signal.SIGINT)
        self.page.communicate(timeout=TIMEOUT_S)
        assert self.page.returncode == 0

    def _with_ports(self, text: str) -> str:
        """Put the ports of the demo's two brokers in place of the example ports."""
        if "PLANT_PORT" not in self._exports:
            return text
        fleet_port = self._exports["FOGLEARN_BROKER"].rpartition(":")[2]
        return text.replace("port: 11111", f"port: {fleet_port}").replace(
            "port: 22222", f"port: {self._exports['PLANT_PORT']}"
        )

    def open_a_new_terminal(self) -> None:
        """Forget the environment variables that point at the demo fleet."""
        for name in self._exports:
            del self.commands.environment[name]

    def type(self, line: str) -> None:
        if line.startswith("export FOGLEARN_DATA="):
            self.commands.environment["FOGLEARN_DATA"] = line.partition("=")[2].replace("$PWD", str(self.commands.home))
        elif line.startswith("fogctl demo"):
            self._start_demo(line)
        elif line.startswith("fog-agent run"):
            self._start_agent(line)
        elif line.startswith("fogctl label"):
            self._start_page(line)
        elif line == "fogctl watch":
            self._poll(line, lambda data: all(each["state"] in ("watching", "stopped") for each in data["watches"]))
        elif line.startswith("fogctl alarms close 7"):
            self.printed[line] = self.run(line.replace("7", str(self.lasting_alarm()["number"])))
        elif name := re.match(r"export (\w+)=", line):
            self.commands.environment[name[1]] = self._exports[name[1]]
        elif not line.startswith((". .venv/bin/activate", "pip install")):
            self.printed[line] = self.run(line.replace("URL", self.urls[0]) if "URL" in line else line)

    def run(self, line: str) -> str:
        result = self.commands.run(line, timeout_s=600)
        assert result.returncode == 0, f"{line}\n{result.stdout}{result.stderr}"
        return result.stdout

    def output(self, prefix: str) -> str:
        return next(printed for line, printed in self.printed.items() if line.startswith(prefix))

    @property
    def urls(self) -> list[str]:
        return re.findall(r"agent-\d +answering +\w+:1 +(\S+)", self.output("fogctl serve "))


def follow_to_a_sensors_alarm(reader: TutorialReader) -> list[Block]:
    """Follow the tutorial on alarms until the pump's alarm has begun and ended, and return its remaining blocks."""
    page = blocks(DOCS / "tutorials/alarms.md")
    fault = next(block for block in page if "'fault'" in block.text)
    camera_start = page.index(fault) + 1
    *learning, speed_up, verdict = page[: page.index(fault)]
    reader.follow(*learning, speed_up)
    reader.lasting_alarm()
    reader.skip_demo_output()
    reader.follow(verdict)
    reader.wait_for_demo('pi-1/my-pump/pump/events .*"anomaly": false')
    reader.follow(fault)
    assert "pressure" in reader.output("fog-agent check")
    reader.wait_for_demo('pi-1/my-pump/pump/events .*"anomaly": true')
    reader.run(fault.text.replace("'fault'", "'normal'"))
    reader.wait_for_demo('pi-1/my-pump/pump/events .*"anomaly": false')
    return page[camera_start:]


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[TutorialReader]:
    """Yield a reader in a folder with the examples."""
    require_program("curl", shutil.which("curl"))
    foglearn.write_examples(tmp_path)
    with reading_in(tmp_path) as tutorial_reader:
        yield tutorial_reader


@contextmanager
def reading_in(folder: Path, **environment: str) -> Iterator[TutorialReader]:
    """Yield a reader. Afterwards, stop the demo and check that it leaves nothing behind unsaid."""
    cache = os.environ["XDG_CACHE_HOME"]  # so that the stories download and export a base only once
    with CommandRunner(folder, {"no_proxy": "127.0.0.1", "XDG_CACHE_HOME": cache, **environment}) as commands:
        reader = TutorialReader(commands)
        yield reader
        if reader.page is not None and reader.page.poll() is None:
            reader.stop_page()
        if reader.agent is not None:
            reader.agent.send_signal(signal.SIGINT)
            reader.agent.wait(TIMEOUT_S)
        reader.demo.send_signal(signal.SIGINT)
        reader.demo.wait(TIMEOUT_S)
        assert reader.demo.returncode == 0
        assert commands.leftover_processes() == []
        for kept in (folder / "tmp").glob("foglearn-demo-*"):
            reader.wait_for_demo(f"verdicts and labels are kept in {re.escape(str(kept))}")
