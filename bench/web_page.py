"""Measures how fast the web page of `fogctl ui` is drawn for a large fleet, and how much it loads the coordinator.

Chromium opens the page on a live coordinator with 1 000 stand-in agents, which report made-up progress and train
nothing. They run one job of more than 5 000 rounds. The benchmark times the fleet's page and the job's page, and then
counts the requests that reach the coordinator with no, one and ten open tabs.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from bench.scale.agents import JOB, job_file
from bench.scale.live import TIMEOUT_S, LiveFleet, live_fleet
from fog_common.errors import ConfigError
from fog_common.wire.api.requests import ApiRequest, ReadJob, ReplyBody, SubmitJob
from fogctl.web.app import POLL_PERIOD_S, STATIC_FOLDER
from fogctl.web.gateway import ClientPool
from fogctl.web.operations import About
from fogctl.web.server import WebServer

NODES: Final = 1000
ROUNDS: Final = 5000
LOADS: Final = 5
WATCH_S: Final = 30.0
BOUNDS: Final = {
    "ui_fleet_s": ("at most", 2.0, "from opening the page until 1 000 nodes are drawn, slowest of 5"),
    "ui_job_s": ("at most", 2.0, "the same for tree and curves of a job with 1 000 nodes and 5 000 rounds"),
    "ui_assets_kb": ("at most", 200.0, "all files of the page, uncompressed"),
    "ui_tabs_ratio": ("at most", 1.0, "requests to the coordinator with ten tabs on that job / with one"),
}
FLEET_DRAWN: Final = f"() => document.querySelectorAll('.squares a').length > {NODES}"
"""JavaScript that is true once the page shows a square for every node."""
JOB_DRAWN: Final = (
    "() => document.querySelector('.tree a') && document.querySelector('figure "
    f"div')?.ariaLabel?.match(/[0-9]+/)[0] >= {ROUNDS}"
)
"""JavaScript that is true once the page shows the job's tree of nodes, and a chart of at least ROUNDS rounds."""


class CountingPool(ClientPool):
    """The web server's connections to the coordinator, which here record the time of each request."""

    def __init__(self, live: LiveFleet) -> None:
        super().__init__(live.fleet.client)
        self.asked_at: list[float] = []

    def ask(self, request: ApiRequest[ReplyBody]) -> ReplyBody:
        self.asked_at.append(time.monotonic())
        return super().ask(request)


def measure() -> dict[str, Any]:
    from playwright.sync_api import sync_playwright

    if (chromium := shutil.which("chromium")) is None:
        raise ConfigError("this benchmark needs Chromium: apt install chromium")
    with (
        live_fleet(NODES) as live,
        closing(CountingPool(live)) as pool,
        WebServer(pool, About("main", "operator")) as server,
        _fogctl_ui(live, server.access.token) as ui_url,
    ):
        live.seconds_until(live.all_online)
        for agent in live.swarm.agents:
            agent.initial_rounds = ROUNDS
            # A bitmap of the nodes whose updates count in each round. One is missing, as a straggler.
            agent.counted_slots = b"\xfe".ljust(NODES // 8, b"\xff")
        pool.ask(SubmitJob(job_file("fedavg", train={"rounds": 2 * ROUNDS})))
        live.seconds_until(lambda: bool(pool.ask(ReadJob(JOB, ROUNDS - 1)).history))
        with sync_playwright() as playwright:
            browser = playwright.chromium.launch(
                executable_path=chromium, args=["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
            )
            context = browser.new_context(viewport={"width": 1440, "height": 900})
            context.add_init_script(f"sessionStorage.token = '{server.access.token}'")

            def time_until_drawn(path: str, condition: str, url: str = ui_url) -> float:
                """Open a tab and leave it open. Return the seconds until the first paint after `condition` holds."""
                page = context.new_page()
                page.goto(f"{url}/#/{path}")
                page.wait_for_function(condition, timeout=1000 * TIMEOUT_S)
                painted_ms = page.evaluate(
                    "new Promise(done => requestAnimationFrame(() => setTimeout(() => done(performance.now()))))"
                )
                return float(painted_ms) / 1000

            def measure_page_loads(path: str, condition: str, *command: str) -> dict[str, float]:
                """Time LOADS loads of a page, and for comparison the fogctl `command` that shows the same."""
                times = []
                for _ in range(LOADS):
                    time.sleep(POLL_PERIOD_S)  # lets the web server's cached answers expire
                    times.append(time_until_drawn(path, condition))
                    context.pages[-1].close()
                return {"value": max(times), "median": median(times), "fogctl_s": live.fogctl_s(*command)}

            results = {
                "ui_fleet_s": measure_page_loads("", FLEET_DRAWN, "node", "list"),
                "ui_job_s": measure_page_loads(f"jobs/{JOB}", JOB_DRAWN, "job", "status", JOB, "--json"),
            }
            costs: dict[str, float] = {}
            for tabs in (0, 1, 10):
                while len(context.pages) < tabs:
                    time_until_drawn(f"jobs/{JOB}", JOB_DRAWN, server.url)
                costs[f"requests_{tabs}"], costs[f"cpu_s_{tabs}"] = _measure_load(live, pool)
    results["ui_assets_kb"] = {"value": sum(path.stat().st_size for path in STATIC_FOLDER.rglob("*.*")) / 1000}
    return results | {"ui_tabs_ratio": {"value": costs["requests_10"] / costs["requests_1"], **costs}}


@contextmanager
def _fogctl_ui(live: LiveFleet, token: str) -> Iterator[str]:
    """Start `fogctl ui` as a separate process, and yield its URL.

    The timings need it, because the server that counts requests shares its interpreter with all stand-in agents.
    """
    file = live.fleet.folder / "token"
    file.write_text(token)
    options = [
        "--port=0",
        f"--token-file={file}",
        f"--broker=127.0.0.1:{live.fleet.broker_config.port}",
        f"--timeout={TIMEOUT_S}",
        "--json",
    ]
    with subprocess.Popen(
        [Path(sys.executable).with_name("fogctl"), "ui", *options], stdout=subprocess.PIPE
    ) as process:
        try:
            assert process.stdout is not None
            yield json.loads(process.stdout.readline())["data"]["url"]
        finally:
            process.terminate()


def _measure_load(live: LiveFleet, pool: CountingPool) -> tuple[int, float]:
    """Return the requests to the coordinator and its CPU seconds, over a whole number of the web server's polls."""
    process = psutil.Process(live.fleet.processes["coordinator"].pid)
    started_at = (time.monotonic() // POLL_PERIOD_S + 3) * POLL_PERIOD_S
    time.sleep(started_at - time.monotonic())
    cpu_s = sum(process.cpu_times()[:2])
    time.sleep(WATCH_S)
    requests = sum(started_at <= at < started_at + WATCH_S for at in pool.asked_at)
    return requests, sum(process.cpu_times()[:2]) - cpu_s
