"""Starts the HTTP server of a worker that serves a model.

A worker without one still answers requests through the MQTT broker.
"""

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
    """Holds a worker's HTTP server, or the reason why it has none, and adds either to the worker's reports."""

    def __init__(self, worker: InferenceWorker, config: HttpConfig, node: str = "") -> None:
        self._worker = worker
        self._node = node
        self._config = config
        self._server: HttpServer | None = None
        self._counters: dict[str, float] = {}
        self._no_server_reason = disabled_reason(config)
        self._should_start = not self._no_server_reason

    def open(self) -> None:
        """Start the server, unless it is already running or is disabled.

        After a failure this can be called again, since the port may have become free or a file may have been fixed.
        """
        if not self._should_start:
            return
        try:
            from fog_agent.worker.http.routes import InferenceApp
            from fog_agent.worker.http.server import HttpServer

            app = InferenceApp(self._worker, self._config, self._node)
            self._server = HttpServer(app, self._config)
        except (ConfigError, ImportError) as error:
            reason = printable(str(error), 900)  # one line of at most 900 characters
            if reason != self._no_server_reason:
                log.warning("no HTTP: %s", reason)
            self._no_server_reason = reason
            return
        self._counters = app.counters
        self._no_server_reason = None
        self._should_start = False
        self._server.start()
        log.info("listening url=%s", self._server.url)

    def add_to_report(self, state: WorkerState, metrics: bool) -> WorkerState:
        """Return the report with the server's URL and counters. Without `metrics`, only request counts are added."""
        url = self._server.url if self._server is not None else ""
        state = state.with_serving(lambda each: replace(each, url=url, no_url_reason=self._no_server_reason or ""))
        merged_counters = {
            name: state.counters.get(name, 0.0) + value
            for name, value in self._counters.copy().items()  # a copy, because the server's thread changes them
            if metrics or name in ALWAYS_REPORTED_COUNTERS
        }
        return replace(state, counters=state.counters | merged_counters)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._server = None
        self._should_start = False
