"""The HTTP server of a serving worker, or the reason for which it has none. Without one the worker still answers over the broker."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from msgspec.structs import replace

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.access import disabled_reason
from fog_agent.worker.http.worker_interface import InferenceWorker
from fog_common.errors import ConfigError
from fog_common.telemetry.inference_counters import ALWAYS_REPORTED_COUNTERS
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.text import printable

if TYPE_CHECKING:
    from fog_agent.worker.http.server import HttpServer

log = logging.getLogger(__name__)


class HttpFrontend:
    def __init__(self, worker: InferenceWorker, config: HttpConfig) -> None:
        self._worker, self._config = worker, config
        self._server: HttpServer | None = None
        self._counters: dict[str, float] = {}
        self._no_server_reason = disabled_reason(config)
        self._should_start = not self._no_server_reason

    def open(self) -> None:
        """Start the server, unless it runs or is off. May be called again: a port becomes free, a file is put right."""
        if not self._should_start:
            return
        try:
            from fog_agent.worker.http.routes import InferenceApp
            from fog_agent.worker.http.server import HttpServer

            app = InferenceApp(self._worker, self._config)
            self._server = HttpServer(app, self._config, app.count_error)
        except (ConfigError, ImportError) as error:
            if (reason := printable(str(error), 900)) != self._no_server_reason:
                log.warning("no HTTP: %s", reason)
            self._no_server_reason = reason
            return
        self._counters, self._no_server_reason, self._should_start = app.counters, None, False
        self._server.start()
        log.info("listening url=%s", self._server.url)

    def add_to_report(self, state: WorkerState, metrics: bool) -> WorkerState:
        """The worker's report with the URL and the server's counters added; without `metrics` only its counts of requests."""
        url = self._server.url if self._server is not None else ""
        tasks = tuple(
            replace(task, serving=replace(task.serving, url=url, no_url_reason=self._no_server_reason or ""))
            if task.serving
            else task
            for task in state.tasks
        )
        merged_counters = {
            name: state.counters.get(name, 0.0) + value
            for name, value in self._counters.copy().items()
            if metrics or name in ALWAYS_REPORTED_COUNTERS
        }
        return replace(state, tasks=tasks, counters=state.counters | merged_counters)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._server, self._should_start = None, False
