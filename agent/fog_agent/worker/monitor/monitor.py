"""The background thread of a worker that serves a model. It measures drift, counts classes, and captures rows.

To *capture* it is to store its inputs on the node, so that it can be labelled and used for retraining. Clients send
those labels later, in *feedback* messages. Once a second, the thread fetches a sample of the requests that the serving
task has answered. No request waits for this thread, and its errors never affect a request.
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
from fog_agent.worker.monitor.class_tally import REQUESTS_PER_TICK, ClassTally, may_count_classes
from fog_agent.worker.monitor.drift_references import DriftMonitor
from fog_agent.worker.monitor.feedback import encode_feedback_error, parse_feedback
from fog_agent.worker.monitor.label_comparison import LabelComparison
from fog_agent.worker.monitor.sampling import AnsweredRows, CaptureSampler
from fog_agent.worker.request_errors import HttpError
from fog_agent.worker.ticks import next_tick
from fog_common.compat.formats import FormatError
from fog_common.errors import FogError
from fog_common.grouping import grouped
from fog_common.runtime.serving_events import ServedVersions
from fog_common.system.inbox import get_within
from fog_common.system.log_throttle import LogThrottle
from fog_common.wire.control.messages import WorkerState
from fog_common.wire.serving.deployment import Deployment, ServingState
from fog_common.wire.serving.monitoring import CaptureState, LabelCounts, MonitorState
from fog_common.wire.text import printable
from fog_learning.job.drift_settings import Drift
from fog_learning.serving.inference.checks import has_independent_rows, labelling_problem
from fog_learning.serving.inference.flat_answers import is_anomaly_detector
from fog_learning.serving.inference.request_sample import MAX_SAMPLED_REQUESTS, RequestSample
from fog_learning.serving.inference.session import ModelSession

if TYPE_CHECKING:
    from fog_agent.shared.capture_store import CaptureStore
    from fog_agent.worker.monitor.fault_comparison import FaultComparison

log = logging.getLogger(__name__)

TICK_S: Final = 1.0
SLOW_TICK_S: Final = 20
SLOW_REQUESTS_PER_S: Final = 2.0
"""A job whose sensors bring fewer requests ticks slowly, unless it captures rows or compares two versions."""
IDLE_AFTER_S: Final = 5.0
"""A node counts as idle once it has answered no request for this long."""
MAX_PENDING_FEEDBACK: Final = 32
LABELS_FAILED: Final = "an internal error kept the node from storing the labels; the worker's log has the details"
FetchSample = Callable[[int], tuple[RequestSample | None, ServedVersions, Deployment | None]]
"""A function that returns a random sample of the requests answered since its last call, and what is served now.

Its argument limits the size of the next sample. ServedVersions are the loaded model versions, and the Deployment is
what the coordinator wants served: an `active` version and, during a rollout, a `standby` one. The version that
answers requests is `default_version` in ServedVersions, and `active_version` in a ServingState.
"""


class Monitor:
    """Monitors one served model on this node.

    Any thread may call `submit_feedback`, `add_to_report` and `close`. `time_share` is the share of one core that the
    comparison of two versions on labelled rows may use. `sessions` holds the loaded models by version.
    """

    def __init__(
        self,
        setup: WorkerSetup,
        model: str,
        drift: Drift,
        time_share: float,
        fetch_sample: FetchSample,
        sessions: Mapping[int, ModelSession],
        has_only_sensors: bool = False,
        has_sources: bool = False,
    ) -> None:
        self._has_only_sensors, self._has_sources = has_only_sensors, has_sources
        self._may_tick_slowly = False
        self._sampled_at = 0.0
        self._setup = setup
        self._model = model
        self._time_share = time_share
        self._fetch_sample = fetch_sample
        self._sessions = sessions
        self.store: CaptureStore | None = None
        if setup.capture.allows(model):
            from fog_agent.shared import capture_store as store  # only a worker that captures imports SQLite

            self.store = store.CaptureStore(Path(setup.state_dir), model)
        self._sampler = CaptureSampler(setup.capture.rows_per_minute)
        self._drift: DriftMonitor | None = None
        if drift.enabled and "drift" not in setup.withhold:
            try:
                self._drift = DriftMonitor(drift, Path(setup.state_dir, "jobs", setup.job, "drift.json"))
            except FormatError as error:
                log.warning("drift is not measured: %s", error)
        self._class_tally = ClassTally() if may_count_classes(setup) else None
        self._comparison: LabelComparison | None = None
        self._faults: FaultComparison | None = None
        self._idle_from = 0.0
        self._capture_state = CaptureState()
        self._counted_version = -1
        """The model version whose accuracy `_capture_state` holds, or -1 before the first tick."""
        self._capture_problem: str | None = None
        self._work_queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._error_log_throttle = LogThrottle()
        self._thread = threading.Thread(target=self._run, name="monitor", daemon=True)

    @property
    def is_enabled(self) -> bool:
        return any(part is not None for part in (self.store, self._drift, self._class_tally, self._setup.alarms))

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._work_queue.put(None)

    def wake(self) -> None:
        """Tick now, since the deployment has changed."""
        if self._may_tick_slowly:
            self._work_queue.put(self.tick)

    def join(self) -> None:
        if self._thread.is_alive():
            self._thread.join()

    def require_store(self) -> CaptureStore:
        """Return the store of captured rows. Raise HttpError (403) if the node does not capture for this model."""
        signatures = [session.signature for session in tuple(self._sessions.values())]
        if signatures and all(signature.detector for signature in signatures):
            raise HttpError("unauthorized", f"{self._model}: {labelling_problem(signatures[0])}", 403)
        if self.store is None:
            raise HttpError(
                "unauthorized",
                f"this node captures nothing of {self._model}; add it to policy.capture.models of its agent",
                403,
            )
        return self.store

    def submit_feedback(self, body: bytes, sender: str = "") -> Future[tuple[int, bytes]]:
        """Queue a message with labels, and return a future for the status and the JSON of its reply.

        The future completes once the labels are on disk. Raise HttpError if the message is rejected at once.
        """
        store = self.require_store()
        if self._work_queue.qsize() >= MAX_PENDING_FEEDBACK:
            raise HttpError("queue_full", "too many labels wait; send them again, several in one list")
        feedback = parse_feedback(body)
        future = Future[tuple[int, bytes]]()
        future.set_running_or_notify_cancel()  # now it cannot be cancelled, which would make `set_result` raise

        def store_and_reply() -> None:
            reply = 503, encode_feedback_error(HttpError("not_ready", LABELS_FAILED))
            try:
                reply = self._store_labels(store, feedback, sender)
            finally:
                future.set_result(reply)

        self._work_queue.put(store_and_reply)
        return future

    def add_to_report(self, state: WorkerState, metered: bool = False) -> WorkerState:
        """Return the worker's report with the monitor's state added to each serving task.

        Class counts are left out if the link is `metered`, which means paid by the byte.
        """
        classes = self._class_tally.report(time.monotonic()) if self._class_tally and not metered else None

        def with_monitor(serving: ServingState) -> ServingState:
            monitor = replace(self.state(serving), classes=classes or msgspec.UNSET)
            if (faults := self._faults) and faults.attempt == serving.attempt and faults.tests is not None:
                monitor = replace(monitor, fault_tests=faults.tests)
            return replace(serving, monitor=monitor)

        return state.with_serving(with_monitor)

    def state(self, serving: ServingState) -> MonitorState:
        """Return what the node reports about drift, captured rows and labels.

        Accuracy and label counts are left out if the node's policy withholds "rating", which means evaluation results.
        `judged` is the number of rows behind the accuracy, and `attempt` the number of the current rollout.
        """
        version = serving.active_version
        drift = self._drift.state(version) if self._drift and self._measures_drift(version) else None
        comparison = self._comparison
        if self.store is None:
            return MonitorState(drift, None, LabelCounts())
        withheld = "rating" in self._setup.withhold
        capture = self._capture_state
        if withheld or self._counted_version != serving.active_version:
            capture = replace(capture, judged=0, accuracy=None)
        if self._setup.capture.labellers:
            capture = replace(capture, has_labellers=True)
        label_counts = comparison.counts if comparison is not None and comparison.attempt == serving.attempt else None
        return MonitorState(
            drift, capture if self._counted_version >= 0 else None, LabelCounts() if withheld else label_counts
        )

    def tick(self) -> None:
        """Process a new sample of requests, refresh the state of the capture, and advance the comparisons."""
        served_versions, deployment = self._process_sample()
        self._run_logging_errors(lambda: self._test_faults(deployment))
        if self.store is None:
            return
        version = served_versions.default_version
        problem = (labelling_problem(served_versions.signatures[version]) if version else None) or self._capture_problem
        try:
            self._capture_state = replace(self.store.state(version), problem=printable(problem or "", 400))
            if deployment is not None and deployment.compare_on_labels and "rating" not in self._setup.withhold:
                self._compare_versions(self.store, deployment)
        except FogError as error:
            self._capture_state = replace(self._capture_state, problem=printable(str(error), 400))
        self._counted_version = version

    def _run(self) -> None:
        next_tick_at = 0.0
        while True:
            if (now := time.monotonic()) >= next_tick_at:
                self._run_logging_errors(self.tick)
                next_tick_at = next_tick(now, SLOW_TICK_S) if self._may_tick_slowly else now + TICK_S
            with contextlib.suppress(queue.Empty):
                work = get_within(self._work_queue, next_tick_at - time.monotonic())
                if work is None:
                    return
                self._run_logging_errors(work)
                if not self._may_tick_slowly:
                    next_tick_at = min(next_tick_at, time.monotonic() + TICK_S)

    def _run_logging_errors(self, work: Callable[[], object]) -> None:
        try:
            work()
        except Exception as error:  # its text may quote an input
            error_type = type(error).__name__
            _, should_log = self._error_log_throttle.add(error_type)
            if should_log:
                log.error(
                    "the monitor failed error=%s\n%s", error_type, "".join(traceback.format_tb(error.__traceback__))
                )

    def _process_sample(self) -> tuple[ServedVersions, Deployment | None]:
        now = time.monotonic()
        ticks = SLOW_TICK_S if self._may_tick_slowly else 1
        sample_size = max(
            self._drift.requests_per_tick * (SLOW_TICK_S if self._has_only_sensors else 1) if self._drift else 0,
            REQUESTS_PER_TICK if self._class_tally else 0,
            self._sampler.requests_needed(now + TICK_S) if self.store else 0,
        )
        sample, served_versions, deployment = self._fetch_sample(min(MAX_SAMPLED_REQUESTS, sample_size))
        version = served_versions.default_version
        is_slow = sample is not None and len(sample.heap) < min(
            sample_size, SLOW_REQUESTS_PER_S * (now - self._sampled_at)
        )
        is_steady = deployment is not None and not deployment.compare_on_labels and bool(version)
        self._may_tick_slowly = self._has_only_sensors and self.store is None and is_slow and is_steady
        self._sampled_at = now
        if self._drift is not None and deployment is not None and deployment.drift_acceptance:
            self._drift.accept(version, deployment.drift_acceptance)
        if sample is None:
            return served_versions, deployment
        if (tally := self._class_tally) is not None:
            self._run_logging_errors(lambda: tally.add(now, sample, version, served_versions.signatures.get(version)))
        requests = sample.requests(version)
        if not requests:
            return served_versions, deployment
        self._idle_from = now + IDLE_AFTER_S
        signature = served_versions.signatures[version]
        if signature.detector or has_independent_rows(signature):
            rows = AnsweredRows(requests, signature)
            if self.store is not None and not labelling_problem(signature):
                self._capture_rows(self.store, now, rows, sample.ids)
            if self._drift is not None and self._measures_drift(version):
                self._drift.add(now, version, rows, ticks)
        return served_versions, deployment

    def _measures_drift(self, version: int) -> bool:
        """A baseline of a source's readings raises slow alarms of its own."""
        session = self._sessions.get(version) if self._has_sources else None
        return session is None or not session.signature.baselines or bool(session.signature.accepted_image)

    def _capture_rows(
        self, store: CaptureStore, now: float, rows: AnsweredRows, used_ids: Iterable[tuple[str, str]]
    ) -> None:
        """Store some of the rows. `used_ids` are the (client, request id) of recent requests, sampled or not."""
        ids = grouped(used_ids)
        try:
            if ids:  # new requests have reused these ids, so a label with one of them no longer means an older row
                store.release_ids(ids)
            if chosen_rows := self._sampler.choose(now, rows):
                store.add(chosen_rows, rows.signature, self._setup.capture)
                self._capture_problem = None
        except FogError as error:
            self._capture_problem = str(error)

    def _store_labels(self, store: CaptureStore, feedback: Feedback | list[Feedback], sender: str) -> tuple[int, bytes]:
        self._run_logging_errors(self._process_sample)  # the row for this label may not be captured yet
        try:
            outcomes = store.add_labels(feedback if isinstance(feedback, list) else [feedback], sender)
        except FogError as error:
            return 503, encode_feedback_error(HttpError("not_ready", str(error)))
        if isinstance(feedback, list):
            return 200, msgspec.json.encode({"status": 200, "results": outcomes})
        return outcomes[0].status, msgspec.json.encode(outcomes[0])

    def _test_faults(self, deployment: Deployment | None) -> None:
        """The labels of an anomaly model are its confirmed faults."""
        if not (self._setup.alarms and deployment and deployment.compare_on_labels and deployment.standby):
            self._faults = None
            return
        old, new = (self._sessions.get(each.version) for each in (deployment.active, deployment.standby))
        if old is not None and new is not None and is_anomaly_detector(old.signature):
            if self._faults is None or self._faults.attempt != deployment.attempt:
                from fog_agent.worker.monitor.fault_comparison import FaultComparison

                self._faults = FaultComparison(deployment.attempt, Path(self._setup.state_dir), self._model)
            self._faults.advance(old, new)

    def _compare_versions(self, store: CaptureStore, deployment: Deployment) -> None:
        if self._comparison is None or self._comparison.attempt != deployment.attempt:
            self._comparison = LabelComparison(deployment.attempt, store, self._time_share)
        old_session = self._sessions.get(deployment.active.version)
        new_session = self._sessions.get(deployment.standby.version) if deployment.standby else None
        if old_session is not None and new_session is not None:
            self._comparison.advance(old_session, new_session, is_idle=time.monotonic() >= self._idle_from)
