"""Carries out operators' orders about recordings, and keeps a recorder running for each one that has not ended."""

from __future__ import annotations

import logging
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from fog_agent.daemon.recording.datasets import RecordedDatasets, find_recorded_datasets
from fog_agent.daemon.recording.recorder import NO_NUMBERS, RecorderSetup, room_for_recordings
from fog_agent.daemon.recording.report import describe_dataset
from fog_agent.daemon.recording.signed_orders import UNSIGNED, OrderCheck
from fog_agent.daemon.recording.store import RECORDING_FORMAT, Recording, RecordingStore
from fog_agent.shared.config import AgentConfig, datasets
from fog_common.errors import FogError, Refused
from fog_common.grouping import grouped
from fog_common.system.child_process import add_child_cpu_time, child_pids, cpu_seconds
from fog_common.system.child_start import module_command, start_child
from fog_common.system.inbox import Inbox, StopRequested
from fog_common.system.log_throttle import LogThrottle
from fog_common.wire.data.recordings import (
    MAX_REASON_CHARS,
    MAX_RECORDINGS,
    RecordedDataset,
    RecordingAnswer,
    RecordingKind,
    RecordingOrder,
    RecordingQuery,
)
from fog_common.wire.text import printable

log = logging.getLogger(__name__)

CHECK_INTERVAL_S: Final = 1.0
STOP_TIMEOUT_S: Final = 5.0
"""How long a recorder may take to save and exit before it is killed."""
MAX_FAILED_STARTS: Final = 5
"""A recording ends if its recorder exits this often without having saved anything."""
MAX_REMEMBERED_TOKENS: Final = 64
MIN_ROOM_BYTES: Final = 1000
BUILT_IN_DATASETS: Final = ("digits", "diabetes")


class RecorderProcess(Protocol):
    """The part of `subprocess.Popen` that the manager uses."""

    pid: int

    def poll(self) -> int | None: ...

    def terminate(self) -> None: ...

    def kill(self) -> None: ...

    def wait(self, timeout: float | None = None) -> int: ...


def start_recorder(setup: RecorderSetup) -> RecorderProcess:
    """Start a recorder, which dies with the calling thread and logs to the daemon's standard error."""
    command = module_command("fog_agent.daemon.recording.recorder")
    process = start_child(command, output=None, stdin=subprocess.PIPE, start_new_session=False)
    assert process.stdin is not None
    with suppress(BrokenPipeError), process.stdin:
        process.stdin.write(msgspec.msgpack.encode(setup))
    return process


class RecordingManager:
    """The recordings of one node. The files are its only lasting state, so a new daemon simply goes on with them.

    Its work blocks, so it has a thread of its own. The daemon calls `start`, `submit` and `close` and sets `readers`,
    and `on_event` gets the answers and every change of the data sets. Only that thread calls the other methods.
    """

    def __init__(
        self,
        config: AgentConfig,
        state_dir: Path,
        on_event: Callable[[RecordingAnswer | RecordedDatasets], None],
        launch: Callable[[RecorderSetup], RecorderProcess] = start_recorder,
    ) -> None:
        self.readers: Mapping[str, str] = {}
        """For each data set that a job on this node reads, one such job. These data sets are left as they are."""
        self.pids: tuple[int, ...] = ()
        """The recorders and their decoders, whose memory the daemon counts."""
        self._cpu_s_by_pid: dict[int, float] = {}
        self._config = config
        self._state_dir = state_dir
        self._on_event = on_event
        self._launch = launch
        self._store = RecordingStore(state_dir)
        self._datasets = find_recorded_datasets(config, state_dir)
        self._recorders: dict[tuple[str, int], tuple[RecorderProcess, Recording]] = {}
        """The recorder of each running recording, and the state from which it began."""
        self._failed_starts = Counter[tuple[str, int]]()
        self._order_check = OrderCheck(config.node, config.identity) if config.identity else None
        self._done_tokens: list[str] = []
        self._inbox: Inbox[RecordingQuery | StopRequested] = Inbox()
        self._thread = threading.Thread(target=self._run, name="recordings", daemon=True)
        self._error_log_throttle = LogThrottle()

    def start(self) -> None:
        self._thread.start()

    def submit(self, query: RecordingQuery) -> None:
        self._inbox.put(query)

    def close(self) -> None:
        """Have the recorders save and exit. Their recordings go on at the next start."""
        self._inbox.put(StopRequested())
        self._thread.join(STOP_TIMEOUT_S)

    def _run(self) -> None:
        event = None
        while not isinstance(event, StopRequested):
            has_work = True
            try:
                if event is not None:
                    self._on_event(self.answer(event))
                has_work = self.check()
                self.measure()
            except Exception:  # such as a full disk, which may be mended in a moment
                _, should_log = self._error_log_throttle.add()
                if should_log:
                    log.exception("the recordings cannot be brought up to date")
            event = self._inbox.next(CHECK_INTERVAL_S if has_work else 3600.0)
        for key in list(self._recorders):
            self._stop_recorder(key)

    # -- orders ------------------------------------------------------------------------------

    def answer(self, query: RecordingQuery) -> RecordingAnswer:
        """Carry out the order, unless it is a repetition, and describe the data sets that it names."""
        order = query.order
        try:
            if order.action != "list" and order.token not in self._done_tokens:
                if refusal := self._config.policy.operator_refusal(query.user):
                    raise Refused(refusal)
                if self._order_check and (challenge := self._order_check.challenge(query, time.monotonic())):
                    return RecordingAnswer(self._config.node, order.token, refusal=UNSIGNED, challenge=challenge)
                action = {"start": self._start, "stop": self._stop, "delete": self._delete}[order.action]
                action(query, self._store.recordings(order.name))
                self._done_tokens = [*self._done_tokens, order.token][-MAX_REMEMBERED_TOKENS:]
                log.info("recording %s data=%s user=%r", order.action, order.name, printable(query.user, 64))
            with suppress(OSError):  # the operator must be able to list and delete recordings on a full disk
                self.check()
            return RecordingAnswer(self._config.node, order.token, self._describe(order.name))
        except FogError as error:
            reason = str(error)
        except OSError as error:
            reason = f"the node cannot write to its state folder: {error.strerror}"
        return RecordingAnswer(self._config.node, order.token, refusal=printable(reason, MAX_REASON_CHARS))

    def _start(self, query: RecordingQuery, earlier: Sequence[Recording]) -> None:
        order = query.order
        for recording in earlier:
            is_same_wish = (recording.source, recording.class_name) == (order.source, order.class_name)
            if recording.token == order.token or (is_same_wish and not recording.ended):
                return
        kept = [recording for recording in earlier if not recording.has_failed]
        if refusal := self._source_refusal(order.source) or self._name_refusal(order, kept):
            raise Refused(refusal)
        room_bytes, full_reason = room_for_recordings(self._store, self._config.policy.record.max_mb)
        if room_bytes < MIN_ROOM_BYTES:
            raise Refused(full_reason)
        if len(self._store.recordings()) - len(earlier) + len(kept) >= MAX_RECORDINGS:
            raise Refused(f"the node has {MAX_RECORDINGS} recordings; delete some with `fogctl data rm`")
        for recording in earlier:
            if recording.has_failed:
                self._stop_recorder(recording.key)
                self._store.delete(recording)
        self._store.save(
            Recording(
                format=min((recording.format for recording in kept), default=RECORDING_FORMAT),
                name=order.name,
                number=self._store.next_number(order.name),
                source=order.source,
                kind=self._kind_of(order.source),
                class_name=order.class_name,
                user=query.user,
                token=order.token,
                duration_s=order.duration_s,
            )
        )

    def _source_refusal(self, source: str) -> str | None:
        if source not in self._config.sources:
            return f"the node has no source {source}; name it under `sources` in its agent's configuration"
        return self._config.policy.record.refusal(source)

    def _kind_of(self, source: str) -> RecordingKind:
        return "sensor" if self._config.sources[source].traits.gives == "readings" else "camera"

    def _name_refusal(self, order: RecordingOrder, earlier: Sequence[Recording]) -> str | None:
        """Return why the recording may not go into the data set of this name, which has the `earlier` ones."""
        name = order.name
        has_unknown_files = not earlier and self._store.dataset_folder(name).exists()
        if name in BUILT_IN_DATASETS or name in datasets(self._config) or has_unknown_files:
            return f"the node has a data set {name} already, and a recording never changes one; choose another name"
        if name != order.source and name in (*self._config.sources, *self._budgeted_sources()):
            return f"{name} is the name of another source; choose another name"
        for recording in earlier:
            if (recording.source, recording.kind) != (order.source, self._kind_of(order.source)):
                return f"{name} was recorded from {recording.kind} {recording.source}; choose another name"
            if not recording.ended:
                return f"{name} is still being recorded; wait for its end, or run `fogctl data stop {name}`"
            if not recording.class_name:
                return (
                    f"{name} was recorded already, and only a data set with classes can grow; "
                    f"choose another name, or run `fogctl data rm {name}`. "
                    "To teach its model a further normal state, see `fogctl docs watch`"
                )
            if not order.class_name:
                return f"{name} has classes; add --class, or choose another name"
            if recording.class_name != order.class_name and recording.class_name.lower() == order.class_name.lower():
                return f"{name} has the class {recording.class_name}; spell it the same way"
        return None

    def _stop(self, query: RecordingQuery, recordings: Sequence[Recording]) -> None:
        for recording in recordings:
            if not recording.ended:
                _check_owner(query, recording)
                self._end(recording, f"stopped by {query.user or 'an operator'}")

    def _delete(self, query: RecordingQuery, recordings: Sequence[Recording]) -> None:
        name, number = query.order.name, query.order.number
        chosen = [recording for recording in recordings if number in (0, recording.number)]
        if number and not chosen:
            raise Refused(f"{name} has no recording {number}; `fogctl data recordings {name}` lists them")
        for recording in chosen:
            _check_owner(query, recording)
            if recording.is_in_dataset and name in self.readers:
                raise Refused(f"job {self.readers[name]} reads {name}; wait for its end, or cancel it")
        for recording in chosen:
            self._stop_recorder(recording.key)
            self._store.delete(recording)
        if len(chosen) == len(recordings):
            self._store.delete_dataset(name)

    def _describe(self, name: str) -> tuple[RecordedDataset, ...]:
        by_name = grouped((recording.name, recording) for recording in self._store.recordings(name))
        budgeted_sources = self._budgeted_sources()
        return tuple(
            describe_dataset(
                recordings,
                private=recordings[-1].source in budgeted_sources,
                withholds_class_counts="class_counts" in self._config.policy.withhold,
                waiting_reason=self._waiting_reason(name),
            )
            for name, recordings in by_name.items()
        )

    def _waiting_reason(self, name: str) -> str:
        job = self.readers.get(name)
        return f"it joins the data set when job {job} has ended" if job else "it is being moved into the data set"

    def _budgeted_sources(self) -> set[str]:
        return {*self._config.policy.privacy_budgets, *self._store.budgets()}

    # -- recorders ---------------------------------------------------------------------------

    def check(self) -> bool:
        """Start, end and publish recordings as is due, and return whether any is still under way."""
        budgets = self._config.policy.privacy_budgets
        exit_codes = {key: process.poll() for key, (process, _) in self._recorders.items()}
        recordings = self._store.recordings()  # after the poll, so that it has all that an ended recorder has saved
        sources = {recording.source for recording in recordings}
        self._store.keep_budgets({source: budgets[source] for source in sources & budgets.keys()})
        for recording in recordings:
            if not recording.ended:
                self._keep_running(recording, exit_codes.get(recording.key))
            elif not recording.published:
                self._publish_if_possible(recording)
        if (found := find_recorded_datasets(self._config, self._state_dir)) != self._datasets:
            self._datasets = found
            self._on_event(found)
        return not all(recording.published for recording in recordings)

    def measure(self) -> None:
        """Find the processes that record, and count the CPU time that they have used since the last call."""
        recorder_pids = [process.pid for process, _ in self._recorders.values()]
        self.pids = (*recorder_pids, *(child for pid in recorder_pids for child in child_pids(pid)))
        before, self._cpu_s_by_pid = self._cpu_s_by_pid, {pid: cpu_seconds(pid) for pid in self.pids}
        add_child_cpu_time(sum(max(0.0, cpu_s - before.get(pid, 0.0)) for pid, cpu_s in self._cpu_s_by_pid.items()))

    def _keep_running(self, recording: Recording, exit_code: int | None) -> None:
        key = recording.key
        if key in self._recorders:
            if exit_code is None:
                return
            _, state_at_start = self._recorders.pop(key)
            has_advanced = recording.elapsed_s > state_at_start.elapsed_s
            self._failed_starts[key] = 0 if has_advanced else self._failed_starts[key] + 1
        if self._source_refusal(recording.source) or self._kind_of(recording.source) != recording.kind:
            self._end(recording, f"the node's configuration no longer allows recording {recording.source}")
        elif self._failed_starts[key] >= MAX_FAILED_STARTS:
            self._end(recording, "its process keeps failing; see the agent's log on the node")
        else:
            source = self._config.sources[recording.source]
            max_mb = self._config.policy.record.max_mb
            setup = RecorderSetup(str(self._state_dir), recording, source, self._config.brokers, max_mb)
            self._recorders[key] = (self._launch(setup), recording)

    def _end(self, recording: Recording, reason: str) -> None:
        self._stop_recorder(recording.key)
        saved = self._store.read(*recording.key) or recording
        if not saved.ended:
            if saved.ranges and not saved.count:
                reason += f"; {NO_NUMBERS}"
            saved = replace(saved, ended=True, reason=reason)
            self._store.save(saved)
        self._publish_if_possible(saved)

    def _publish_if_possible(self, recording: Recording) -> None:
        """Move an ended recording into its data set, unless that would change what a job reads."""
        self._stop_recorder(recording.key)
        if recording.count and recording.name in self.readers and recording.name in self._datasets.paths:
            return
        self._store.publish(recording)
        log.info("recording ended data=%s why=%s", recording.name, recording.reason or "its time is up")

    def _stop_recorder(self, key: tuple[str, int]) -> None:
        self._failed_starts.pop(key, None)
        if key not in self._recorders:
            return
        process, _ = self._recorders.pop(key)
        process.terminate()
        try:
            process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _check_owner(query: RecordingQuery, recording: Recording) -> None:
    if not query.is_admin and recording.user != query.user:
        raise Refused(f"recording {recording.number} of {recording.name} belongs to {recording.user}; ask an admin")
