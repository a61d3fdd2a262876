"""The thread of a serving worker that measures drift, captures rows and takes labels.

Once a second it fetches a sample of the requests that the task has answered. No request waits for it, and none of its errors reaches one.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from fog_agent.shared.captured_rows import Feedback
from fog_agent.shared.pipe_frames import WorkerSetup
from fog_agent.worker.monitor.drift_references import DriftWatch
from fog_agent.worker.monitor.feedback import feedback_refusal, parse_feedback
from fog_agent.worker.monitor.label_comparison import LabelComparison
from fog_agent.worker.monitor.sampling import AnsweredRows, Sampler
from fog_agent.worker.request_errors import HttpError
from fog_common.compat.formats import FormatError
from fog_common.errors import FogError
from fog_common.runtime.serving_events import Offering
from fog_common.system.log_throttle import Repeats
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.serving.deployment import Deployment, ServingState
from fog_common.wire.serving.monitoring import CaptureState, LabelCounts, MonitorState
from fog_common.wire.text import printable
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.checks import has_rows, why_no_labels
from fog_learning.serving.inference.request_sample import MOST_ANSWERED, AnsweredSample
from fog_learning.serving.inference.session import ModelSession

if TYPE_CHECKING:
    from fog_agent.shared.capture_store import CaptureStore

log = logging.getLogger(__name__)

TICK_S: Final = 1.0
MOST_WAITING: Final = 32
"""Messages with labels."""
Look = Callable[[int], tuple[AnsweredSample | None, Offering, Deployment | None]]
"""Returns the result of Machine.take_answered, and what the worker serves now."""


class Monitor:
    """`feedback`, `reported` and `close` are for any thread. budget: as of LabelComparison."""

    def __init__(self, setup: WorkerSetup, model: str, drift: Drift, budget: float, look: Look, sessions: Mapping[int, ModelSession]) -> None:
        self._setup, self._model, self._budget, self._look, self._sessions = setup, model, budget, look, sessions
        self.store: CaptureStore | None = None
        if model in setup.capture.models:
            from fog_agent.shared import capture_store as store  # only such a worker pays for SQLite

            self.store = store.CaptureStore(Path(setup.state_dir), model)
        self._sampler = Sampler(setup.capture.rows_per_minute)
        self._drift: DriftWatch | None = None
        if drift.enabled and "drift" not in setup.withhold:
            try:
                self._drift = DriftWatch(drift, Path(setup.state_dir, "jobs", setup.job, "drift.json"))
            except FormatError as error:
                log.warning("drift is not measured: %s", error)
        self._comparison: LabelComparison | None = None
        self._capture, self._counted_version = CaptureState(), -1
        self._problem: str | None = None
        self._tasks: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._faults = Repeats()

    @property
    def wanted(self) -> bool:
        return self.store is not None or self._drift is not None

    def start(self) -> None:
        threading.Thread(target=self._run, name="monitor", daemon=True).start()

    def close(self) -> None:
        self._tasks.put(None)

    def allowed_store(self) -> CaptureStore:
        """HttpError (403) without one."""
        if self.store is None:
            raise HttpError("unauthorized", f"this node captures nothing of {self._model}; add it to policy.capture.models of its agent", 403)
        return self.store

    def feedback(self, body: bytes, sender: str = "") -> Future[tuple[int, bytes]]:
        """Return the status and the JSON of the reply, once the labels are on the disk. HttpError if the message is refused at once."""
        store = self.allowed_store()
        if self._tasks.qsize() >= MOST_WAITING:
            raise HttpError("queue_full", "too many labels wait; send them again, several in one list")
        given, future = parse_feedback(body), Future[tuple[int, bytes]]()
        future.set_running_or_notify_cancel()
        self._tasks.put(lambda: future.set_result(self._label(store, given, sender)))
        return future

    def reported(self, state: WorkerState) -> WorkerState:
        """Return the worker's report with what the node tells of all this."""
        tasks = (replace(task, serving=replace(task.serving, monitor=self.state(task.serving))) if task.serving else task for task in state.tasks)
        return replace(state, tasks=tuple(tasks))

    def state(self, serving: ServingState) -> MonitorState:
        drift, comparison = self._drift.state(serving.answering) if self._drift else None, self._comparison
        if self.store is None:
            return MonitorState(drift, None, LabelCounts())
        withheld = "rating" in self._setup.withhold
        capture = replace(self._capture, judged=0, accuracy=None) if withheld or self._counted_version != serving.answering else self._capture
        compared = comparison.counts if comparison is not None and comparison.attempt == serving.attempt else None
        return MonitorState(drift, capture if self._counted_version >= 0 else None, LabelCounts() if withheld else compared)

    def tick(self) -> None:
        offering, deployment = self._collect()
        if self.store is None:
            return
        problem = (why_no_labels(offering.signatures[offering.answering]) if offering.answering else None) or self._problem
        try:
            self._capture = replace(self.store.state(offering.answering), problem=printable(problem or "", 400))
            if deployment is not None and deployment.compares and "rating" not in self._setup.withhold:
                self._compare(self.store, deployment)
        except FogError as error:
            self._capture = replace(self._capture, problem=printable(str(error), 400))
        self._counted_version = offering.answering

    def _run(self) -> None:
        due = 0.0
        while True:
            if time.monotonic() >= due:
                due = time.monotonic() + TICK_S
                self._guarded(self.tick)
            with contextlib.suppress(queue.Empty):
                if (task := self._tasks.get(timeout=max(0.0, due - time.monotonic()))) is None:
                    return
                self._guarded(task)

    def _guarded(self, work: Callable[[], object]) -> None:
        try:
            work()
        except Exception as error:  # its text may quote an input
            if self._faults.add(kind := type(error).__name__)[1]:
                log.error("the monitor failed error=%s\n%s", kind, "".join(traceback.format_tb(error.__traceback__)))

    def _collect(self) -> tuple[Offering, Deployment | None]:
        now = time.monotonic()
        wanted = max(self._drift.wanted if self._drift else 0, self._sampler.wanted(now + TICK_S) if self.store else 0)
        answered, offering, deployment = self._look(min(MOST_ANSWERED, wanted))
        if (
            answered is not None
            and (requests := answered.requests(offering.answering))
            and has_rows(signature := offering.signatures[offering.answering])
        ):
            rows = AnsweredRows(requests, signature)
            if self.store is not None and not why_no_labels(signature):
                self._keep(self.store, now, rows, answered.ids)
            if self._drift is not None:
                self._drift.add(now, offering.answering, rows)
        return offering, deployment

    def _keep(self, store: CaptureStore, now: float, rows: AnsweredRows, used: Iterable[tuple[str, str]]) -> None:
        ids: dict[str, list[str]] = {}
        for device, id in used:
            ids.setdefault(device, []).append(id)
        try:
            if ids:
                store.release_ids(ids)
            if chosen := self._sampler.choose(now, rows):
                store.add(chosen, rows.signature, self._setup.capture)
                self._problem = None
        except FogError as error:
            self._problem = str(error)

    def _label(self, store: CaptureStore, given: Feedback | list[Feedback], sender: str) -> tuple[int, bytes]:
        self._guarded(self._collect)  # a label may follow its answer at once
        try:
            outcomes = store.label(given if isinstance(given, list) else [given], sender)
        except FogError as error:
            return 503, feedback_refusal(HttpError("not_ready", str(error)))
        if isinstance(given, list):
            return 200, msgspec.json.encode({"status": 200, "results": outcomes})
        return outcomes[0].status, msgspec.json.encode(outcomes[0])

    def _compare(self, store: CaptureStore, deployment: Deployment) -> None:
        if self._comparison is None or self._comparison.attempt != deployment.attempt:
            self._comparison = LabelComparison(deployment.attempt, store, self._budget)
        old, new = (self._sessions.get(release.version) if release else None for release in (deployment.active, deployment.standby))
        if old is not None and new is not None:
            self._comparison.advance(old, new)
