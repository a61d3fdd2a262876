"""Feeds a served model from one source, and hands its answers to the publisher of events (ADR 85).

Frames and windows become ordinary requests, and an event has the id of its request. So rollouts, drift, capture and
labels apply to a source as they do to any client.
"""

from __future__ import annotations

import contextlib
import logging
import queue
import secrets
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import groupby
from math import inf
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec import UNSET
from msgspec.structs import asdict, replace

from fog_agent.shared.captured_rows import row_id
from fog_agent.sources.base import Example, ListeningSource, SensorHealth, Source, WakeableSource, machines_of
from fog_agent.worker.events.alarm_run import AlarmRun
from fog_agent.worker.events.blind_spots import BlindRun, KnownMachines
from fog_agent.worker.events.messages import Judgement, object_counts
from fog_agent.worker.events.objects import object_fields
from fog_agent.worker.events.publisher import Answer, EventPublisher
from fog_agent.worker.events.roles import SourceRoles
from fog_agent.worker.events.sensitivity import Sensitivity, judgements_of
from fog_agent.worker.events.status import REPEAT_STATUS_S, STARTING
from fog_agent.worker.http.worker_interface import InferenceWorker
from fog_agent.worker.op_threads import InlineRunner
from fog_agent.worker.ticks import next_tick
from fog_common.errors import ConfigError
from fog_common.system.inbox import get_within
from fog_common.system.log_throttle import LogThrottle
from fog_common.wire.data.examples import MAX_EVENTS
from fog_common.wire.serving.deployment import Signature
from fog_common.wire.serving.sources import (
    MAX_PROBLEM_CHARS,
    SOURCE_KINDS,
    SourceHealth,
    SourceKind,
    SourceState,
    counting_mismatch,
    reported_counts,
    source_mismatch,
)
from fog_common.wire.serving.takeover import RoleState
from fog_common.wire.text import printable
from fog_learning.serving.inference.boxes import with_boxes_in_photos
from fog_learning.serving.inference.flat_answers import flat_answers
from fog_learning.serving.inference.input_warnings import warning_texts
from fog_learning.serving.inference.messages import (
    InferAnswer,
    InferRefusal,
    InferReply,
    InferRequest,
    InferTensors,
    SourceRequest,
    tensor_bytes,
)

log = logging.getLogger(__name__)

TICK_S: Final = 0.5
"""How often the thread looks at the source's health and the served version. It sleeps longer if nothing is going on, and
a change would wake it.
"""
REOPEN_S: Final = 5.0
"""The time until the next attempt if a source or a publisher cannot be made, such as for a missing password file."""
FAILING_AFTER_S: Final = 2.0
"""The model counts as failing this long after a request got no answer, unless a later one has got one."""
MIN_BATCH_INTERVAL_S: Final = 0.02
"""A sensor's examples are gathered for this long after a request, so that a fast one fills its requests."""
MAX_SLACK_S: Final = 4.0
MAX_INLINE_S: Final = 0.02
"""The feed's thread runs a shorter op itself, since it would only wait for it."""
PART_RETRIES: Final = 4
RETRY_S: Final = 0.25
"""A part does not come again, so a busy model is asked again after this pause."""
MAX_REQUEST_ROWS: Final = 1024
MAX_EVENT_VALUES: Final = 1000
"""An output with more values is left out of the event."""
MIN_SAMPLE_INTERVAL_S: Final = 1.0
SAMPLES: Final = 10
"""The rate covers about this many seconds, or this many answers if they come more slowly."""


class Throughput:
    """Its figures have two digits, so that a steady source does not change every heartbeat."""

    def __init__(self) -> None:
        self.answers = 0
        self._lag_s = 0.0
        self._samples: deque[tuple[float, int]] = deque(maxlen=SAMPLES)
        """Recent times, each with the number of answers until then."""
        self._last_answer_at = 0.0

    def add(self, now: float, answers: int, lag_s: float) -> None:
        self.answers += answers
        self._lag_s = _two_digits(max(0.0, lag_s))
        self._last_answer_at = now
        if not self._samples or now - self._samples[-1][0] >= MIN_SAMPLE_INTERVAL_S:
            self._samples.append((now, self.answers))

    def rate(self, now: float) -> float:
        """Return the recent answers per second. It is 0 once they have stopped."""
        if not self._is_answering(now):
            return 0.0
        first_at, earlier_answers = self._samples[0]
        seconds = self._last_answer_at - first_at
        return _two_digits((self.answers - earlier_answers) / seconds) if seconds > 0 else 0.0

    def lag_s(self, now: float) -> float | None:
        """Return how late the last answer was, or None once the answers have stopped."""
        return self._lag_s if self._is_answering(now) else None

    def _is_answering(self, now: float) -> bool:
        if not self._samples:
            return False
        seconds = self._last_answer_at - self._samples[0][0]
        return now - self._last_answer_at <= max(seconds, SAMPLES * MIN_SAMPLE_INTERVAL_S)


def _two_digits(value: float) -> float:
    return float(f"{value:.2g}")


class FeedPlan(Protocol):
    """The keys of a serving job's `method` section that concern its feeds."""

    sources: tuple[str, ...]
    events: str | None
    hold_s: float | None
    count_classes: tuple[str, ...]
    alarm_classes: tuple[str, ...]
    min_score: float | None
    deadline_s: float
    queue_requests: int
    queue_bytes: int


class Feed:
    """One source, one model and a thread between them. Any thread may call `state` and `close`.

    `make_source` and `make_publisher` may raise ConfigError, and are then called again later. The latter is None if the
    job publishes no events. Without `reports_counts`, a detector's counts stay out of `state`. Without
    `reports_alarms`, so does the hint that nearly all photos are anomalies. In `source_file` the source keeps what
    outlasts a restart.
    """

    def __init__(
        self,
        name: str,
        kind: SourceKind,
        plan: FeedPlan,
        worker: InferenceWorker,
        make_source: Callable[[], Source],
        make_publisher: Callable[[], EventPublisher] | None,
        reports_counts: bool = True,
        machines: KnownMachines | None = None,
        reports_alarms: bool = True,
        source_file: Path | None = None,
    ) -> None:
        self.roles = self._wanted_roles = SourceRoles()
        self.role_states: dict[str, RoleState] = {}
        self._answered: set[str] = set()
        self._source_file = source_file
        self._traits = SOURCE_KINDS[kind]
        self._alarm_run = AlarmRun(self._traits.is_video)
        self._reports_alarms = reports_alarms
        self._machines = machines or KnownMachines()
        self._blind_run = BlindRun(self._traits.is_video)
        self.sensitivity = Sensitivity(source_file)
        self.on_answers: Callable[[Sequence[Example], Sequence[Answer], Signature], None] | None = None
        """The feed's thread calls it with the examples of each answered request."""
        self.on_change: Callable[[], None] | None = None
        """The feed's thread calls it when the state of the source or of one of its machines has changed."""
        self._name = name
        self._kind: SourceKind = kind
        self._plan = plan
        self._worker = worker
        self._make_source = make_source
        self._make_publisher = make_publisher
        self._reports_counts = reports_counts
        self._counts: dict[str, int] | None = None
        """Those of a detector's newest answer."""
        self._recent_events: tuple[int, tuple[Answer, ...]] = (0, ())
        self._source: Source | None = None
        self._publisher: EventPublisher | None = None
        self._opening_problem: str | None = None
        self._failure: tuple[float, str] | None = None
        """Since when the requests have got no answer, and why the newest did not."""
        self._refusals: Counter[str] = Counter()
        self._last_refusal = ""
        self._throughput = Throughput()
        self._id_prefix = secrets.token_hex(6)
        """Tells the ids of this feed from those of all other nodes and of earlier workers."""
        self._request_count = 0
        self._max_examples = 1
        self._asked_at = -inf
        self._next_status_at = 0.0
        self._idle_until = 0.0
        """Until then, the status needs no update unless something happens."""
        self._states: object = None
        self._wakeable: WakeableSource | None = None
        self._logged_state = ""
        self._log_throttle = LogThrottle()
        self._closed = threading.Event()
        self._woken = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"feed {name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        """Ask the thread to end. It closes the source and the publisher."""
        self._closed.set()
        self.wake()

    def wake(self) -> None:
        """Have the thread look at the served version again."""
        self._woken.set()
        if self._wakeable is not None:
            self._wakeable.wake()

    def set_roles(self, roles: SourceRoles) -> None:
        """They are in `roles` once the thread has applied them."""
        if roles.by_name != self._wanted_roles.by_name:
            self._wanted_roles = roles
            self.wake()

    def set_forgotten(self, forgotten_at: Mapping[str, float]) -> None:
        """Drop these series until they send again. Each has the time of the order, which tells it from earlier ones."""
        if forgotten_at != self._machines.forgotten_at:
            self._machines.forgotten_at = forgotten_at
            self.wake()

    def join(self, timeout_s: float) -> None:
        self._thread.join(timeout_s)

    def state(self) -> SourceState | None:
        """Return None if other nodes watch all of the source's machines, or if it is forgotten."""
        if self._wanted_roles.mutes_all(health := self._health()) or "" in self._machines.forgotten(health):
            return None
        if self._reports_alarms:
            health = self._alarm_run.added_to(health)
        if not self._reports_counts:  # it tells when something moves
            health = replace(health, skipped=UNSET)
        counts = self._counts if self._reports_counts and health.state == "live" else None
        changes: dict[str, Any] = {"machines": len(health.machines) if isinstance(health, SensorHealth) else UNSET}
        return SourceState(
            **asdict(health) | changes,
            name=self._name,
            kind=self._kind,
            answers=self._throughput.answers,
            rate=self._throughput.rate(time.monotonic()) if health.state == "live" else 0.0,
            lag_s=self._throughput.lag_s(time.monotonic()),
            events=self._publisher.delivery() if self._publisher is not None else None,
            counts=UNSET if counts is None else reported_counts(counts),
        )

    def condition(self) -> tuple[SourceHealth, Signature | None]:
        """Return the health of the machines that this node watches, and the model."""
        health = self._health()
        has_none = self.roles.mutes_all(health) or "" in self._machines.forgotten(health)
        return SensorHealth(machines={}) if has_none else health, self._served_version()[1]

    def whole_picture(self, max_side: int, timeout_s: float) -> bytes | None:
        return None if self._source is None else self._source.whole_picture(max_side, timeout_s)

    def recent_events(self) -> tuple[int, list[tuple[str, Answer]]]:
        """Return the number of events so far, and the latest with this source's name, newest first.

        If the job publishes no events, each answer counts as one.
        """
        count, latest = self._recent_events
        return count, [(self._name, event) for event in reversed(latest)]

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                self._step()
            except Exception as error:  # its text may quote a reading or a password
                error_type = type(error).__name__
                self._record_failure(f"internal error on the node ({error_type}); the worker's log has the details")
                _, should_log = self._log_throttle.add(error_type)
                if should_log:
                    trace = "".join(traceback.format_tb(error.__traceback__))
                    log.error("a feed failed source=%s error=%s\n%s", self._name, error_type, trace)
                self._closed.wait(TICK_S)
        with contextlib.ExitStack() as stack:
            for part in (self._source, self._publisher, self.sensitivity.memories):
                if part is not None:
                    stack.callback(part.close)

    def _step(self) -> None:
        self._woken.clear()
        if self._wanted_roles is not self.roles:
            self._apply_roles(self._wanted_roles)
        source = self._open()
        self._update_status()
        _, signature = self._served_version()
        if source is None:
            self._woken.wait(REOPEN_S if self._opening_problem and not self._closed.is_set() else self._wait_s)
        elif signature is None or self._mismatch(signature):
            self._woken.wait(TICK_S)
        elif examples := source.examples(signature, self._wait_s, self._max_examples):
            self._answer(examples, signature)

    @property
    def _wait_s(self) -> float:
        if (self._wakeable is None and not self._rests) or self._failure is not None or self._closed.is_set():
            return TICK_S
        return max(TICK_S, self._idle_until - time.monotonic())

    @property
    def _rests(self) -> bool:
        """Whether the source is closed, because another node watches its machine."""
        return bool(self.roles.standing_by) and self._traits.gives == "photos"

    def _apply_roles(self, roles: SourceRoles) -> None:
        if self._publisher is not None:
            self._publisher.set_roles(roles)
        if isinstance(self._source, ListeningSource):
            self._source.stand_by(roles.standing_by)
        self.roles, self._next_status_at, self._states = roles, 0.0, None
        if self._rests:
            source, self._source, self._failure = self._source, None, None
            self._blind_run = BlindRun(self._traits.is_video)
            if source is not None:
                source.close()
            if self._source_file is not None:  # the photos from now on are not this node's to catch up on
                with contextlib.suppress(OSError):
                    self._source_file.unlink()

    def _open(self) -> Source | None:
        """Make the parts that are still missing. Return the source once all are there."""
        try:
            # The publisher comes first, so that its status can say that the source does not open.
            if self._publisher is None and self._make_publisher is not None:
                publisher = self._make_publisher()
                publisher.set_roles(self.roles)
                publisher.set_forgotten(self._machines.forgotten(self._source_health()))
                publisher.start()
                self._publisher = publisher
            if self._source is None and not self._rests:
                source = self._make_source()
                if isinstance(source, ListeningSource):
                    source.stand_by(self.roles.standing_by)
                    source.expect(self._machines.names)
                source.start()
                self._source = source
                self._wakeable = source if isinstance(source, WakeableSource) else None
        except ConfigError as error:
            self._opening_problem = str(error)
            return None
        self._opening_problem = None
        return self._source

    def _served_version(self) -> tuple[int, Signature | None]:
        served = self._worker.served_versions
        return served.default_version, served.signatures.get(served.default_version)

    # -- requests --------------------------------------------------------------------------

    def _answer(self, examples: Sequence[Example], signature: Signature) -> None:
        """Ask the model about the examples, and publish its answers in order."""
        started_at = time.monotonic()
        # A sensor may give thousands of small examples a second, and a request for each would cost more than the model.
        shares_requests = self._traits.gives == "readings" and signature.batches
        answers = self._ask([examples]) if shares_requests else self._ask_one_by_one(examples)
        now = time.monotonic()
        if self._traits.gives == "photos":
            for answer in answers:
                self._alarm_run.follow(answer)
        for answer in answers if self.roles.by_name is not None else ():
            (self._answered.discard if answer.is_blind else self._answered.add)(answer.fields.get("series", ""))
        if answers:
            self._counts = None if answers[-1].is_blind else object_counts(answers[-1].fields)
            self._throughput.add(now, len(answers), lag_s=now - answers[0].arrived_at)
            if self._publisher is None:
                events = [answer for answer in answers if not self._is_muted(answer)]
            else:
                events = self._publisher.add(answers, self.sensitivity.by_series)
            if events:
                count, latest = self._recent_events
                self._recent_events = (count + len(events), (*latest, *events[-MAX_EVENTS:])[-MAX_EVENTS:])
        if self._wakeable is not None and self._publisher is not None:
            # No event can come sooner than the hold time, so answers that wait as long delay none.
            self._wakeable.slack_s = min(MAX_SLACK_S, self._publisher.shortest_change_s())
        example_s = (now - started_at) / len(examples)
        if examples[0].inputs:
            self._max_examples = self._batch_limit(example_s, tensor_bytes(examples[0].inputs), shares_requests)
        is_fast, self._asked_at = started_at < self._asked_at + TICK_S / 2, started_at
        if shares_requests and is_fast and len(examples) < self._max_examples:
            self._closed.wait(max(0.0, started_at + MIN_BATCH_INTERVAL_S - time.monotonic()))

    def _ask_one_by_one(self, examples: Sequence[Example]) -> list[Answer]:
        """Give each example a request of its own. A photo that cannot be decoded gets only a warning."""
        for example in examples:
            self._blind_run.follow(example)
        version, _ = self._served_version()
        answers = []
        for has_inputs, run in groupby(examples, lambda example: bool(example.inputs)):
            if has_inputs:
                answers += self._ask([[example] for example in run])
            else:
                answers += [_answer_of(self._next_request_id(), example, version, {}) for example in run]
        return answers

    def _ask(self, groups: Sequence[Sequence[Example]], retries: int = PART_RETRIES) -> list[Answer]:
        """Submit a request for each group of examples, and return an answer for each example that got one."""
        # During a rollout, the version that answers may be dropped before its answer is read.
        signatures = dict(self._worker.served_versions.signatures)
        requests = [SourceRequest(_stacked_inputs(group), self._next_request_id()) for group in groups]
        replies = self._submit(requests)
        while self._awaits_swap(replies):  # those that were answered come from the cache
            self._record_failure("the model is being loaded")
            replies = self._submit(requests)
        signatures |= self._worker.served_versions.signatures
        answers = []
        for group, request, reply in zip(groups, requests, replies, strict=False):
            concerns_some_rows = reply.reason == "bad_input" if isinstance(reply, InferRefusal) else reply.warnings
            if concerns_some_rows and len(group) > 1:
                answers += [answer for example in group for answer in self._ask([[example]])]
            elif isinstance(reply, InferRefusal) and group[0].part:
                answers += self._answer_refused_part(group[0], request.id, reply, retries)
            elif isinstance(reply, InferRefusal):
                self._record_refusal(reply, len(group))
            else:
                self._failure = None
                signature = signatures[reply.version]
                pairs = zip(group, _answers_of(request.id, group, reply, signature, self._plan), strict=True)
                believed = [pair for pair in pairs if self.sensitivity.apply(pair[1], signature, pair[0].spans_restart)]
                own = [(example, answer) for example, answer in believed if not self._is_muted(answer)]
                if self.on_answers is not None and own:
                    self.on_answers([example for example, _ in own], [answer for _, answer in own], signature)
                for example, answer in believed:
                    if example.is_partial:  # only now, so that the node's own alarms follow what it has really seen
                        self.sensitivity.mark_partial(answer)
                    answers.append(answer)
        return answers

    def _is_muted(self, answer: Answer) -> bool:
        return self.roles.mutes(answer.fields.get("series", ""))

    def _awaits_swap(self, replies: Sequence[InferReply]) -> bool:
        """Whether inputs that do not come again have run out of time while a version loads."""
        is_late = any(isinstance(reply, InferRefusal) and reply.reason == "deadline" for reply in replies)
        return is_late and not self._traits.is_video and not self._worker.served_versions.loading_finished

    def _answer_refused_part(self, part: Example, request_id: str, refusal: InferRefusal, retries: int) -> list[Answer]:
        """Ask again. In the end, the part's event has a warning in place of a verdict."""
        if retries and refusal.reason != "bad_input" and not self._closed.wait(RETRY_S):
            return self._ask([[part]], retries - 1)
        self._record_refusal(refusal, 1)
        version, _ = self._served_version()
        return [_answer_of(request_id, part._replace(problem=self._last_refusal), version, {})]

    def _next_request_id(self) -> str:
        self._request_count += 1
        return f"{self._id_prefix}-{self._request_count}"

    def _submit(self, requests: Sequence[InferRequest]) -> list[InferReply]:
        """Return the reply to each request, or an empty list if the feed is closed first."""
        inbox: queue.SimpleQueue[tuple[str, InferReply]] = queue.SimpleQueue()

        def deliver(request_id: str, reply: InferReply) -> None:
            inbox.put((request_id, reply))

        short_ops: deque[Callable[[], None]] = deque()
        runner = InlineRunner(short_ops.append, MAX_INLINE_S, runs_follow_up_ops=False)
        for request in requests:
            self._worker.submit_request(request, partial(deliver, request.id), runner)
        while short_ops:
            short_ops.popleft()()
        replies: dict[str, InferReply] = {}
        while len(replies) < len(requests):
            try:
                request_id, reply = get_within(inbox, TICK_S)
            except queue.Empty:
                if self._closed.is_set():
                    return []
                self._update_status()
            else:
                replies[request_id] = reply
        return [replies[request.id] for request in requests]

    def _batch_limit(self, example_s: float, example_bytes: int, shares_requests: bool) -> int:
        """Return how many examples to submit together, so that they meet the deadline and leave room for clients."""
        plan = self._plan
        within_time = min(TICK_S, plan.deadline_s / 4) / max(example_s, 1e-6)
        within_memory = plan.queue_bytes / max(example_bytes, 1) / 4
        within_queue = MAX_REQUEST_ROWS if shares_requests else plan.queue_requests / 4
        return max(1, int(min(within_time, within_memory, within_queue)))

    def _record_refusal(self, refusal: InferRefusal, rows: int) -> None:
        self._refusals[f"model_{refusal.reason}"] += rows
        self._last_refusal = f"the model gave no answer: {refusal.detail}"
        self._record_failure(self._last_refusal)

    def _record_failure(self, reason: str) -> None:
        since, _ = self._failure or (time.monotonic(), "")
        self._failure = (since, reason)

    # -- status ----------------------------------------------------------------------------

    @property
    def _model_problem(self) -> str | None:
        """Why the model is failing. A single refusal on a busy node must not restart the hold time of an alarm."""
        since, reason = self._failure or (inf, None)
        return reason if time.monotonic() >= since + FAILING_AFTER_S else None

    def _source_health(self, with_muted: bool = False) -> SourceHealth:
        if problem := self._opening_problem:
            health = SourceHealth(state="failed", problem=_short(problem))
        else:
            health = source.health() if (source := self._source) is not None else SourceHealth()
        roles = self.roles
        muted = () if with_muted else roles.muted - {""}
        return self._machines.added_to(self._blind_run.added_to(health), roles.watched - {""}, muted)

    def _mismatch(self, signature: Signature | None) -> str | None:
        if signature is None:
            return None
        if mismatch := source_mismatch(self._kind, signature):
            return f"{self._name} {mismatch}"
        mismatch = counting_mismatch(signature, self._plan.count_classes, self._plan.min_score)
        return f"the model {mismatch}" if mismatch else None

    def _health(self, with_muted: bool = False) -> SourceHealth:
        """Return the source's health, with what has gone wrong between it and the model."""
        health = self._source_health(with_muted)
        _, signature = self._served_version()
        problem = self._mismatch(signature) or (self._model_problem if health.state == "live" else None)
        if problem:
            health = replace(health, state="failed", problem=_short(problem))
        faults = health.faults | dict(self._refusals)
        return replace(health, faults=faults, last_fault=health.last_fault or _short(self._last_refusal))

    def _update_status(self) -> None:
        now = time.monotonic()
        if now < self._next_status_at:
            self._idle_until = 0.0
            return
        self._next_status_at = now + TICK_S
        if self._source is not None:
            self._machines.drop_forgotten(self._source)
        health = self._health()
        self._log_change("standing by" if self.roles.mutes_all(health) else health.state, health.problem)
        self._machines.remember(health)
        self.sensitivity.memories.forget(self._machines.forgotten(health))
        self._idle_until = next_tick(now, REPEAT_STATUS_S)
        tried = self._update_role_states()
        by_machine = [(name, each.state) for name, each in machines_of(health).items()]
        states = (health.state, bool(health.problem), by_machine, self.role_states)
        if states != self._states and self.on_change is not None:
            self.on_change()
        self._states = states
        if self._publisher is not None:
            has_tried_loading = self._worker.served_versions.loading_finished  # read first, since loading goes on
            version, signature = self._served_version()
            if signature is not None:
                problem = self._mismatch(signature) or self._model_problem
            else:
                problem = "the model is not loaded" if has_tried_loading else STARTING.reason
            health = self._alarm_run.added_to(self._source_health())
            self._publisher.set_forgotten(self._machines.forgotten(health))
            idle_s = self._publisher.set_status(health, problem and _short(problem), version, signature, tried)
            self._idle_until = time.monotonic() + idle_s

    def _update_role_states(self) -> list[str]:
        """Return the muted machines that are live."""
        if self.roles.by_name is None:
            self.role_states = {}
            return []
        health = self._health(with_muted=True)
        live = {name for name, each in machines_of(health).items() if each.state == "live"}
        self._answered &= (live or {""}) if health.state == "live" else set()
        answered = self._answered if self._publisher is None else self._answered & self._publisher.answered()
        if self._kind == "folder":  # it may get no photo for days
            answered = {""}
        heard = self._source.heard() if isinstance(self._source, ListeningSource) else None
        self.role_states = self.roles.states(health, answered, heard)
        return [*live & self.roles.muted]

    def _log_change(self, state: str, problem: str) -> None:
        """Log a change of the source's state, and less and less often if it flaps."""
        if state == self._logged_state:
            return
        self._logged_state = state
        count, should_log = self._log_throttle.add(state)
        if should_log:
            level = logging.WARNING if state in ("silent", "failed") else logging.INFO
            log.log(level, "source is %s source=%s count=%d %s", state, self._name, count, problem)


def _stacked_inputs(examples: Sequence[Example]) -> InferTensors:
    """Return the inputs of one request with a row for each example."""
    if len(examples) == 1:
        return examples[0].inputs
    return tuple(
        replace(rows[0], shape=(len(rows), *rows[0].shape[1:]), data=b"".join(row.data for row in rows))
        for rows in zip(*(example.inputs for example in examples), strict=True)
    )


def _answers_of(
    request_id: str, examples: Sequence[Example], reply: InferAnswer, signature: Signature, plan: FeedPlan
) -> list[Answer]:
    warnings = warning_texts(reply.warnings) if reply.warnings else ()
    warning_field = {"warning": "\n".join(warnings)} if warnings else {}
    if signature.detector:  # each frame has a request of its own
        rows = [object_fields(signature, reply.outputs, examples[0], plan.count_classes, plan.min_score)]
    else:
        outputs = with_boxes_in_photos(signature, reply.outputs, [example.seen for example in examples if example.seen])
        rows = flat_answers(signature, outputs, max_values=MAX_EVENT_VALUES)
    judgements = judgements_of(reply.outputs) if signature.baselines and signature.windows else [None] * len(examples)
    return [
        _answer_of(
            request_id if len(examples) == 1 else row_id(request_id, row),
            example,
            reply.version,
            fields | warning_field,
            judgements[row],
        )
        for row, (example, fields) in enumerate(zip(examples, rows, strict=True))
    ]


def _answer_of(
    event_id: str, example: Example, version: int, outputs: Mapping[str, Any], judgement: Judgement | None = None
) -> Answer:
    fields = {**example.details, **outputs, **({"warning": example.problem} if example.problem else {})}
    machine = example.details.get("machine", "")
    return Answer(
        event_id,
        example.time,
        example.arrived_at,
        version,
        fields,
        bool(example.problem),
        machine,
        example.part,
        judgement,
    )


def _short(text: str) -> str:
    return printable(text, MAX_PROBLEM_CHARS)
