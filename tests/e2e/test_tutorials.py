"""A reader types the README's and the tutorials' commands against the demo's fleet. tests/packages types those for real machines."""

from __future__ import annotations

import json
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import foglearn
from support.broker import needs
from support.commands import PATIENCE_S, Commands
from support.pages import DOCS, Block, blocks
from support.paths import ROOT

DEMO = "make demo ARGS=--stay"


class Reader:
    """Does what the blocks of a page say, with the demo's values in place of PORT, FILE and URL. `printed` has each command's output."""

    def __init__(self, commands: Commands) -> None:
        self.commands, self.printed = commands, dict[str, str]()
        self.demo: subprocess.Popen[str] | None = None
        self._exports: dict[str, str] = {}

    def follow(self, *read: Block) -> None:
        for block in read:
            if block.language == "sh":
                for line in block.text.splitlines():
                    self._type(line.partition("#")[0].strip())
            elif block.language == "python":
                printed = self.run(f"python -c {shlex.quote(block.text)}")
                assert printed.splitlines() == re.findall(r"print\(.*\)  # (.*)", block.text)
            elif block.title:
                (self.commands.home / block.title).write_text(block.text)

    def open_a_new_terminal(self) -> None:
        for name in self._exports:
            del self.commands.environment[name]

    def _type(self, line: str) -> None:
        if line == DEMO:
            self.demo = self.commands.start("fogctl demo --stay", stdout=subprocess.PIPE)
            while len(self._exports) < 2:
                printed = self.demo.stdout.readline()
                assert printed, "the demo has ended"
                self._exports |= re.findall(r"export (\w+)=(.*)", printed)
        elif name := re.match(r"export (\w+)=", line):
            self.commands.environment[name[1]] = self._exports[name[1]]
        elif line != ". .venv/bin/activate":
            self.printed[line] = self.run(line.replace("URL", self.urls[0]) if "URL" in line else line)

    def run(self, line: str) -> str:
        ended = self.commands.run(line, patience_s=600)
        assert ended.returncode == 0, f"{line}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def output(self, beginning: str) -> str:
        return next(printed for line, printed in self.printed.items() if line.startswith(beginning))

    @property
    def urls(self) -> list[str]:
        return re.findall(r"agent-\d +answering +digits:1 +(\S+)", self.output("fogctl serve digits"))


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    needs("curl", shutil.which("curl"))
    foglearn.write_examples(tmp_path)
    with Commands(tmp_path, {"no_proxy": "127.0.0.1"}) as commands:
        yield (reader := Reader(commands))
        reader.demo.send_signal(signal.SIGINT)
        reader.demo.communicate(timeout=PATIENCE_S)
        assert reader.demo.returncode == 0 and commands.left_after() == [] and not list((tmp_path / "tmp").glob("foglearn-demo-*"))


def assert_a_seven(answer: str) -> None:
    body = json.loads(answer)
    assert body["model_version"] == "1" and body["outputs"][-1]["data"] == ["7"], body


def test_the_readme_leads_to_an_answer(reader: Reader):
    reader.follow(*(block for block in blocks(ROOT / "README.md") if block.text.startswith(DEMO)))
    assert_a_seven(reader.output("curl"))
    for url in reader.urls[1:]:
        assert_a_seven(reader.run(f"curl {url}/v2/models/digits/infer -d @examples/seven.json"))
    suggested = reader.output("fogctl serve").splitlines()[-1]
    assert json.loads(reader.run(suggested))["outputs"][0]["shape"] == [1, 10]


@pytest.mark.slow
def test_the_tutorials_lead_from_a_first_job_to_own_code_that_answers(reader: Reader):
    for name in ("first-job", "own-code", "serve-a-model"):
        reader.follow(*blocks(DOCS / "tutorials" / f"{name}.md"))
    assert "finished after 10 of 10 rounds" in reader.output("fogctl submit first.yaml --wait")
    assert "compression.up" in reader.output("fogctl job compare")
    assert "macro_f1" in reader.output("fogctl submit examples/photos/job.yaml")
    assert_a_seven(reader.output("curl"))
    assert "digits:2 answers on 4 nodes" in reader.output("fogctl rollout digits:2")
    assert "digits:1 answers on 4 nodes" in reader.output("fogctl rollout digits --rollback")

    reader.follow(*(block for block in blocks(ROOT / "README.md") if block.text.startswith("fogctl new")))
    reader.open_a_new_terminal()
    reader.follow(*(block for block in blocks(DOCS / "tutorials/real-machines.md") if block.text.startswith("fogctl model key")))
    assert "ssh-ed25519" in reader.output("fogctl model key")
