"""The coordinator's HTTP pages /metrics (for Prometheus), /healthz and /readyz.

Only the thread of the coordinator's event loop may read its state. An HTTP handler therefore puts a request into that
thread's inbox, a queue, and waits for the answer.
"""

from __future__ import annotations

import gc
import logging
import queue
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from fog_common.telemetry.exposition import CONTENT_TYPE, CachedExposition
from fog_common.telemetry.http_server import Page, PageServer
from fog_common.telemetry.metrics import Samples

log = logging.getLogger(__name__)

ANSWER_TIMEOUT_S: Final = 10.0
"""If the event loop does not answer within this time, the coordinator counts as unhealthy."""


class ScrapeResult(Struct, frozen=True):
    """The event loop's answer to a ScrapeRequest."""

    samples: Samples
    problems: tuple[str, ...]
    """The reasons why the coordinator cannot do its work now. It is ready if there are none."""
    error: str | None = None
    """The reason why the samples could not be collected, or None."""


class ScrapeRequest:
    """An inbox item that asks the event loop for its health and, if `with_samples` is set, for the metrics."""

    def __init__(self, with_samples: bool) -> None:
        self.with_samples = with_samples
        self._reply: queue.SimpleQueue[ScrapeResult] = queue.SimpleQueue()

    def answer(self, result: ScrapeResult) -> None:
        self._reply.put(result)

    def wait(self) -> ScrapeResult | None:
        try:
            return self._reply.get(timeout=ANSWER_TIMEOUT_S)
        except queue.Empty:
            return None


class MetricsPages:
    """Serves the three pages. `submit` puts a request into the event loop's inbox."""

    def __init__(self, submit: Callable[[ScrapeRequest], None]) -> None:
        self._submit = submit
        self._exposition = CachedExposition(self._collect_samples)

    def serve(self, host: str, port: int) -> PageServer:
        """Start the HTTP server. Raise ConfigError if the port cannot be opened."""
        return PageServer(
            host, port, {"/metrics": self.metrics, "/healthz": self.healthz, "/readyz": self.readyz}, "metrics"
        )

    def metrics(self) -> Page:
        # Allocating the samples, many short-lived tuples, would trigger garbage collections that walk the whole state.
        gc.disable()
        try:
            return Page(200, self._exposition.text(), CONTENT_TYPE)
        except _NoAnswer as problem:
            return problem.page
        except (KeyError, ValueError) as error:
            log.exception("the metrics cannot be written")
            return Page(500, f"the metrics cannot be written: {error}\n".encode())
        finally:
            gc.enable()

    def healthz(self) -> Page:
        """Report whether the event loop is responding."""
        return _UNRESPONSIVE_PAGE if self._scrape(with_samples=False) is None else Page(200, b"ok\n")

    def readyz(self) -> Page:
        """Report whether the coordinator can do its work, for which it needs the broker and its storage."""
        result = self._scrape(with_samples=False)
        if result is None:
            return _UNRESPONSIVE_PAGE
        return Page(503, ("\n".join(result.problems) + "\n").encode()) if result.problems else Page(200, b"ready\n")

    def _collect_samples(self) -> Samples:
        result = self._scrape(with_samples=True)
        if result is None:
            raise _NoAnswer(_UNRESPONSIVE_PAGE)
        if result.error:
            raise _NoAnswer(Page(500, f"{result.error}\n".encode()))
        return result.samples

    def _scrape(self, with_samples: bool) -> ScrapeResult | None:
        request = ScrapeRequest(with_samples)
        self._submit(request)
        return request.wait()


class _NoAnswer(Exception):
    """Raised when there are no samples. It carries the error page to send instead."""

    def __init__(self, page: Page) -> None:
        super().__init__(page.status)
        self.page = page


_UNRESPONSIVE_PAGE: Final = Page(503, f"the coordinator has not answered for {ANSWER_TIMEOUT_S:.0f} s\n".encode())
