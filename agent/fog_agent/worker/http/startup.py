"""The HTTP server of a serving worker, or the reason for which it has none. Without one the worker still answers over the broker."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from msgspec.structs import replace

from fog_agent.shared.http_config import HttpConfig
from fog_agent.worker.http.access import why_off
from fog_agent.worker.http.worker_interface import Inference
from fog_common.errors import ConfigError
from fog_common.telemetry.inference_counters import COUNTS
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.text import printable

if TYPE_CHECKING:
    from fog_agent.worker.http.server import HttpServer

log = logging.getLogger(__name__)


class HttpFrontend:
    def __init__(self, worker: Inference, config: HttpConfig) -> None:
        self._worker, self._config = worker, config
        self._server: HttpServer | None = None
        self._counters: dict[str, float] = {}
        self._why = why_off(config)
        self._wanted = not self._why

    def open(self) -> None:
        """Start the server, unless it runs or is off. May be called again: a port becomes free, a file is put right."""
        if not self._wanted:
            return
        try:
            from fog_agent.worker.http.routes import InferenceApp
            from fog_agent.worker.http.server import HttpServer

            app = InferenceApp(self._worker, self._config)
            self._server = HttpServer(app, self._config, app.count_error)
        except (ConfigError, ImportError) as error:
            if (why := printable(str(error), 900)) != self._why:
                log.warning("no HTTP: %s", why)
            self._why = why
            return
        self._counters, self._why, self._wanted = app.counters, None, False
        self._server.start()
        log.info("listening url=%s", self._server.url)

    def reported(self, state: WorkerState, metrics: bool) -> WorkerState:
        """The worker's report with the URL and the server's counters added; without `metrics` only its counts of requests."""
        url = self._server.url if self._server is not None else ""
        tasks = tuple(
            replace(task, serving=replace(task.serving, url=url, why_no_url=self._why or "")) if task.serving else task for task in state.tasks
        )
        sums = {name: state.counters.get(name, 0.0) + value for name, value in self._counters.copy().items() if metrics or name in COUNTS}
        return replace(state, tasks=tasks, counters=state.counters | sums)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._server, self._wanted = None, False
