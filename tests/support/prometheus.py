"""Runs a real Prometheus and promtool, for tests of foglearn's metrics and alert rules. Debian's package has both."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import yaml

from fog_common.system.ports import free_port
from support.broker import require_program
from support.panels import DEPLOY

TIMEOUT_S = 40.0


def promtool(*arguments: str, stdin: bytes | None = None) -> subprocess.CompletedProcess[bytes]:
    program = require_program("prometheus", shutil.which("promtool"))
    return subprocess.run([program, *arguments], input=stdin, capture_output=True, check=False, timeout=60)


class Prometheus:
    """A client for the query API of a local Prometheus."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"

    def query(self, expression: str) -> list[dict[str, Any]]:
        """Return the series of an instant query. An invalid query raises AssertionError with Prometheus's message."""
        parameters = urllib.parse.urlencode({"query": expression})
        try:
            with urllib.request.urlopen(f"{self.url}/api/v1/query?{parameters}", timeout=10) as answer:
                body = json.load(answer)
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{expression}: {error.read().decode()}") from None
        series: list[dict[str, Any]] = body["data"]["result"]
        return series

    def wait_for(
        self, expression: str, predicate: Callable[[list[dict[str, Any]]], bool] = bool, timeout_s: float = TIMEOUT_S
    ) -> list[dict[str, Any]]:
        """Repeat a query until it returns series that satisfy `predicate`, and return them."""
        end = time.monotonic() + timeout_s
        while True:
            try:
                series = self.query(expression)
            except OSError:  # it is starting
                series = []
            if series and predicate(series):
                return series
            assert time.monotonic() < end, f"not within {timeout_s:g} s: {expression} gave {series[:3]}"
            time.sleep(0.1)


@contextmanager
def run_prometheus(folder: Path, config: str) -> Iterator[Prometheus]:
    """Run Prometheus with this configuration on a free port, with its data in `folder`."""
    program = require_program("prometheus", shutil.which("prometheus"))
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "prometheus.yml").write_text(config)
    port = free_port()
    command = [
        program,
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
        "--log.level=warn",
    ]
    with open(folder / "prometheus.log", "wb") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        server = Prometheus(port)
        end = time.monotonic() + TIMEOUT_S
        while True:
            assert process.poll() is None, (folder / "prometheus.log").read_text()[-2000:]
            try:
                urllib.request.urlopen(f"{server.url}/-/ready", timeout=5).close()
                break
            except OSError:
                assert time.monotonic() < end, (folder / "prometheus.log").read_text()[-2000:]
                time.sleep(0.05)
        yield server
    finally:
        process.terminate()
        process.wait(10)


def run_shipped_config(folder: Path, port: int) -> AbstractContextManager[Prometheus]:
    """Run Prometheus with the configuration and rules in deploy/, but scrape the local `port` every second."""
    config = yaml.safe_load((DEPLOY / "prometheus" / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config["rule_files"] = [str(DEPLOY / "prometheus" / name) for name in config["rule_files"]]
    config["scrape_configs"][0]["static_configs"] = [{"targets": [f"127.0.0.1:{port}"]}]
    return run_prometheus(folder / "prometheus", yaml.safe_dump(config))
