"""The coordinator's pages: /metrics, /healthz, /readyz. Requests wait for the owner of the core, who answers in its turn."""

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
"""The owner of the core must answer within this time, or the coordinator is not healthy."""


class ScrapeResult(Struct, frozen=True):
    """The answer of the thread that owns the core."""

    samples: Samples
    problems: tuple[str, ...]
    """Why the coordinator cannot do its work now; () = it is ready."""
    error: str | None = None
    """Why there are no samples; None if nothing has failed."""


class ScrapeRequest:
    """An item of the coordinator's inbox. One answer, from the owner's thread."""

    def __init__(self, with_samples: bool) -> None:
        """samples: whether they are wanted, beside the question whether all is well."""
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
    """The three pages. ask: puts into the inbox."""

    def __init__(self, submit: Callable[[ScrapeRequest], None]) -> None:
        self._submit = submit
        self._exposition = CachedExposition(self._collect_samples)

    def serve(self, host: str, port: int) -> PageServer:
        """ConfigError if the port cannot be had."""
        return PageServer(
            host, port, {"/metrics": self.metrics, "/healthz": self.healthz, "/readyz": self.readyz}, "metrics"
        )

    def metrics(self) -> Page:
        gc.disable()  # the samples are many short-lived tuples, for which the collector would walk through the whole state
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
        """Is the process alive and its loop running?"""
        return _UNRESPONSIVE_PAGE if self._scrape(with_samples=False) is None else Page(200, b"ok\n")

    def readyz(self) -> Page:
        """Can it do its work: broker and journal?"""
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
    """No samples: what the reader gets instead."""

    def __init__(self, page: Page) -> None:
        super().__init__(page.status)
        self.page = page


_UNRESPONSIVE_PAGE: Final = Page(503, f"the coordinator has not answered for {ANSWER_TIMEOUT_S:.0f} s\n".encode())
