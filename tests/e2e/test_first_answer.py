"""From the demo's result to an answer, by the lines that the documentation gives."""

from __future__ import annotations

import json
import re
import shutil
import signal
import subprocess
from pathlib import Path

from support.broker import needs
from support.commands import PATIENCE_S, Commands
from support.paths import ROOT


def documented(page: str) -> list[str]:
    (block,) = re.findall(r"```\n(make demo ARGS=--stay.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.DOTALL)
    return [line.partition("#")[0].strip() for line in block.splitlines()]


def test_the_documented_lines_lead_to_an_answer(tmp_path: Path):
    needs("curl", shutil.which("curl"))
    assert documented("README.md") == documented("docs/how-to/serve.md")
    make, _activate, export, serve, curl = documented("README.md")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    with Commands(tmp_path, {"no_proxy": "127.0.0.1"}) as commands:

        def typed(line: str) -> str:
            ended = commands.run(f"{address}; {line}")
            assert ended.returncode == 0, ended.stderr
            return ended.stdout

        demo = commands.start(make.replace("make demo ARGS=", "fogctl demo "), stdout=subprocess.PIPE)
        address = next(line.strip() for line in demo.stdout if export.removesuffix("PORT") in line)
        assert demo.stdout.readline().strip() == serve
        printed = typed(serve)
        urls = re.findall(r"agent-\d +answering +digits:1 +(\S+)", printed)
        assert urls, printed
        for url in urls:
            answer = json.loads(typed(curl.replace("URL", url)))
            assert answer["model_version"] == "1" and answer["outputs"][-1]["data"] == ["7"], answer
        assert json.loads(typed(printed.splitlines()[-1]))["outputs"][0]["shape"] == [1, 10]
        demo.send_signal(signal.SIGINT)
        demo.communicate(timeout=PATIENCE_S)
        assert demo.returncode == 0 and commands.left_after() == [] and list((tmp_path / "tmp").iterdir()) == []
