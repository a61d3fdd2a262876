"""The jobs that the coordinator remembers: one entry per job, with its history, log and counters.

The `JobTable` of all jobs is loaded from the journal. To *reconcile* a job is to bring its placement table up to date.
A coordinator that has lost its journal *adopts* jobs from the tables that their nodes still have.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.grouping import drop_oldest, grouped
from fog_common.telemetry.inference_counters import REQUESTS_COUNTER
from fog_common.telemetry.source_metrics import SOURCE_COUNTER_PREFIX
from fog_common.wire.api.states import ENDED_STATES, FAILED, PLACED_STATES
from fog_common.wire.byte_counters import BytesByPlane
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.text import format_list, mask_paths_and_numbers
from fog_coordinator.planning.free_tasks import with_settings
from fog_coordinator.state.counters import WorkerCounters, WorkerCountersRow
from fog_coordinator.state.effects import JournalRow, StoredRows
from fog_coordinator.state.jobs.assignments import Assignment
from fog_coordinator.state.jobs.history import JobLog, RoundHistory
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.node_loads import NodeLoad, RecentLoads
from fog_coordinator.state.jobs.usage import RoundUsage
from fog_coordinator.state.problem_texts import SimilarProblems, truncate_text
from fog_coordinator.state.serving.activity import ServingActivity
from fog_learning.core.method import Method
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile

MAX_JOB_ID_CHARS: Final = 32
MERGE_WINDOW_S: Final = 300.0
"""Up to this age, a line of the log absorbs further reports of the same problem."""
MAX_OPEN_LINES: Final = 32
"""How many of the newest lines can still absorb reports."""


@dataclass(slots=True)
class _MergedLine:
    """A line of a job's log that stands for several reports of the same problem."""

    line_number: int
    """The line's number in the job's log."""
    logged_at: float
    similar: SimilarProblems
    report_counts: Counter[str]
    """How often each node has reported the problem."""


class NodeMessageLog:
    """Writes nodes' messages to a job's log. Each problem gets one line, which names more nodes as they report it."""

    def __init__(self, log: JobLog) -> None:
        self._log = log
        self._open_lines: dict[tuple[str, str], _MergedLine] = {}

    def add(self, now: float, node: str, prefix: str, text: str) -> JournalRow:
        """Add or amend the line 'PREFIX: TEXT', and return its journal row. `prefix` has `{}` in place of the nodes."""
        text = truncate_text(text)
        key = (prefix, mask_paths_and_numbers(text))
        if (line := self._open_lines.get(key)) is not None and now - line.logged_at < MERGE_WINDOW_S:
            line.similar.add(node, text)
            line.report_counts[node] += 1
            max_count = max(line.report_counts.values())
            if max_count == 1:
                count_suffix = ""
            elif len(line.report_counts) == 1:
                count_suffix = f" ({max_count} times)"
            else:
                count_suffix = f" (up to {max_count} times each)"
            nodes = format_list(list(line.report_counts))
            merged_text = f"{prefix.format(nodes)}{count_suffix}: {line.similar.text}"
            if row := self._log.amend(line.line_number, merged_text):
                return row
        row = self._log.add(now, f"{prefix.format(node)}: {text}")
        self._open_lines.pop(key, None)
        self._open_lines[key] = _MergedLine(
            self._log.lines[-1].number, now, SimilarProblems(node, text), Counter([node])
        )
        drop_oldest(self._open_lines, keep=MAX_OPEN_LINES)
        return row


JobChecker = Callable[[Mapping[str, Any]], tuple[JobFile, Method]]
"""Parses a job file that is given as plain values, and finds its method. It raises `ConfigError` for an invalid one."""


class JobCounters(Struct, frozen=True):
    """The totals of a job that a Prometheus scrape shows."""

    sent: BytesByPlane
    """The bytes sent, by plane (kind of traffic)."""
    ideal_bytes: int
    """The bytes of the tensors sent, without headers and retransmissions."""
    sums: dict[str, float]
    """The totals of the workers' counters, as in `WorkerCounters.sums`."""
    energy_by: dict[str, float]
    """Joules, as in `Job.energy_breakdown`."""
    requests: dict[str, float]
    """For a serving job, the number of inference requests on each node."""
    sources: dict[str, dict[str, float]] = {}
    """For a serving job, the counters of the cameras and sensors on each node."""


class JobEntry:
    """A job with its history, log and counters, and the state that only this process of the coordinator has of it."""

    def __init__(self, job: Job, check_job: JobChecker, counters_row: WorkerCountersRow | None = None) -> None:
        """Wrap a job. `counters_row` is the journal's row of its `WorkerCounters`, if there is one."""
        self.job = job
        self.history = RoundHistory(job.id)
        self.usage = RoundUsage(job.id)
        """The bytes and joules of each round."""
        self.log = JobLog(job.id)
        self.node_messages = NodeMessageLog(self.log)
        self.worker_counters = WorkerCounters(counters_row)
        self.recent_loads = RecentLoads()
        self.activity = ServingActivity()
        """A serving job's requests, latency and classes over time."""
        self.noise_settings: set[tuple[float, float]] = set()
        """The (noise multiplier, sampling rate) pairs that `Job.rdp`, the job's Rényi DP curve, is known to cover."""
        self.persisted_counters = self._snapshot_counters()
        """The totals as the journal has them."""
        self.has_unsaved_reports = False
        """Whether a worker has reported since the totals were written."""
        self.round_closed = False
        """Whether a round has closed since the last reconciliation, in a job whose aggregation tree may change."""
        self.next_tree_search_at = 0.0
        """The earliest time of the next search for a better tree."""
        self.next_persist_at = 0.0
        """The earliest time at which `FleetState.persist_some_counters` writes the totals again."""
        self.unsettled_assignments: Sequence[Assignment] | None = None
        """The assignments that were still starting, moving or waiting for a timer at the last reconciliation.

        None means that all must be examined.
        """
        self.indexed_state: object = None
        """The job's state, view and moving tasks at the last update of what each node is told to run.

        Another update is needed only if they have changed. None forces one.
        """
        self.newcomers: set[str] = set()
        """Nodes without a part of the job's data that have announced themselves since the last reconciliation."""
        self.up_to_date_nodes: set[str] = set()
        """Nodes that have reported a view that the coordinator knows. They cannot have a newer one, whatever they claim
        later.
        """
        self.distrusted_nodes: set[str] = set()
        """Nodes that claim to know a newer placement table, but have not sent it."""
        self.received_tables: dict[str, DesiredJob] = {}
        """The placement tables that the nodes of a serving job have sent back, by node, until they are adopted."""
        self._check_job = check_job
        self._parsed: tuple[JobFile, Method] | None = None

    @property
    def file(self) -> JobFile:
        """The job file. Raises `ConfigError` if this program cannot read it, which is possible only for ended jobs."""
        return self._parse()[0]

    @property
    def method(self) -> Method:
        """The job's method, in the variant for the planned settings. Raises `ConfigError` as `file` does."""
        file, method = self._parse()
        return method_of(with_settings(file, self.job.planned_settings)) if self.job.planned_settings else method

    def total_load(self, node: str) -> NodeLoad:
        """Return what a node has computed and transferred for the job so far."""
        size = self.job.traffic.by_node.get(node, 0.0) + self.worker_counters.received_bytes(node)
        return NodeLoad(self.worker_counters.node_total(node, "op_seconds") or 0.0, size)

    @property
    def last_round(self) -> int:
        """The last round that is known to be closed, from the history or from the table of an adopted, paused job."""
        return max(self.history.newest_round, self.job.adopted_round)

    def rows(self) -> list[JournalRow]:
        """Return the journal rows of the job, its counters and its changed usage, to be written in one transaction."""
        self.persisted_counters = self._snapshot_counters()
        self.has_unsaved_reports = False
        return [self.job.row(), self.worker_counters.row(self.job.id), *self.usage.take_changed_rows()]

    def _snapshot_counters(self) -> JobCounters:
        requests: dict[str, float] = {}
        sources: dict[str, dict[str, float]] = {}
        if self.job.serves:
            for node in self.worker_counters.nodes():
                requests[node] = self.worker_counters.node_total(node, REQUESTS_COUNTER) or 0.0
                if self.job.source_names:
                    totals = self.worker_counters.node_totals(node).items()
                    sources[node] = {name: total for name, total in totals if name.startswith(SOURCE_COUNTER_PREFIX)}
        return JobCounters(
            self.job.sent_bytes(),
            self.job.ideal_bytes(),
            dict(self.worker_counters.sums),
            dict(self.job.energy_breakdown),
            requests,
            sources,
        )

    @property
    def watched_assignments(self) -> Sequence[Assignment]:
        """The assignments that may change even without news from their nodes."""
        return self.job.assignments if self.unsettled_assignments is None else self.unsettled_assignments

    def invalidate_index(self) -> None:
        """Record that any assignment may have changed."""
        self.unsettled_assignments = self.indexed_state = None

    def replace_spec(self, spec: dict[str, Any]) -> None:
        self.job.spec = spec
        self._parsed = None

    def _parse(self) -> tuple[JobFile, Method]:
        if self._parsed is None:
            try:
                self._parsed = self._check_job(self.job.spec)
            except ConfigError:
                raise
            except Exception as error:  # a bug in the check must fail only this job
                raise ConfigError(f"its job file cannot be read: {type(error).__name__}: {str(error)[:200]}") from error
        return self._parsed


def free_job_id(name: str, is_taken: Callable[[str], bool]) -> str:
    """Return a job's name as its id, or the name with -2, -3 … if that id is taken."""
    job_id = name
    number = 1
    while is_taken(job_id):
        number += 1
        suffix = f"-{number}"
        job_id = name[: MAX_JOB_ID_CHARS - len(suffix)] + suffix
    return job_id


def _deleting_rows(name: str) -> list[JournalRow]:
    return [JournalRow(table, (name,), None) for table in ("jobs", "rounds", "log", "counts", "usage")]


class JobTable:
    """Entries by job id, in the order of submission."""

    def __init__(self, check_job: JobChecker, tables: StoredRows) -> None:
        """Load the jobs from the journal's `tables`.

        Those that this version cannot run fail, and go into `unreadable`.
        """
        self._check_job = check_job
        self._entries: dict[str, JobEntry] = {}
        self.forgotten: set[str] = set()
        """The names of removed jobs. A node reports no submission time for one whose worker it never started."""
        self.unreadable: list[Job] = []
        """Jobs that have failed because this program cannot read their job file. The caller writes their rows."""
        self._load(tables)
        self._last_order = max((entry.job.order for entry in self), default=0)

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __getitem__(self, name: str) -> JobEntry:
        return self._entries[name]

    def __iter__(self) -> Iterator[JobEntry]:
        return iter(self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, name: str) -> JobEntry | None:
        return self._entries.get(name)

    @property
    def names(self) -> set[str]:
        return set(self._entries)

    @property
    def jobs(self) -> list[Job]:
        return [entry.job for entry in self._entries.values()]

    @property
    def live(self) -> list[JobEntry]:
        """The entries whose job has not ended."""
        return [entry for entry in self._entries.values() if entry.job.state not in ENDED_STATES]

    @property
    def live_jobs(self) -> list[Job]:
        """The jobs that have not ended."""
        return [entry.job for entry in self.live]

    @property
    def placed(self) -> list[JobEntry]:
        """The entries whose job currently occupies nodes."""
        return [entry for entry in self._entries.values() if entry.job.state in PLACED_STATES]

    @property
    def placed_jobs(self) -> list[Job]:
        return [entry.job for entry in self.placed]

    @property
    def source_jobs(self) -> list[Job]:
        """The placed jobs that feed sources to a model."""
        return [job for job in self.placed_jobs if job.serving and job.source_names]

    def serving_entries(self, model: str) -> Iterator[JobEntry]:
        """Yield the jobs that serve, or are about to serve, the model of this name. Only adoption can find several."""
        for entry in self.live:
            if entry.job.serves and entry.job.pinned_model and entry.job.pinned_model[0] == model:  # (name, version)
                yield entry

    def serving_entry(self, model: str) -> JobEntry | None:
        return next(self.serving_entries(model), None)

    def add(self, job: Job) -> JobEntry:
        """Add a new job, last in the order of submission."""
        self._last_order += 1
        job.order = self._last_order
        self.forgotten.discard(job.id)
        entry = self._entries[job.id] = JobEntry(job, self._check_job)
        return entry

    def would_be_pruned(self, submitted_at: float, keep_jobs: int) -> bool:
        """Whether a job submitted at this time would be forgotten by now, since `keep_jobs` newer ones have ended."""
        return sum(job.state in ENDED_STATES and job.submitted_at > submitted_at for job in self.jobs) >= keep_jobs

    def prunable_jobs(self, keep_jobs: int) -> list[Job]:
        """Return the oldest ended jobs beyond `keep_jobs`, except those with personalised models."""
        ended = sorted((job for job in self.jobs if job.state in ENDED_STATES), key=lambda job: job.order)
        return [job for job in ended[: max(0, len(ended) - keep_jobs)] if not job.personalised_digests]

    def remove(self, name: str) -> list[JournalRow]:
        """Forget a job, and return the rows that remove it from the journal."""
        del self._entries[name]
        self.forgotten.add(name)
        return _deleting_rows(name)

    def rename(self, name: str, new_id: str) -> list[JournalRow]:
        """Give a job an id that is free, and return the rows that move it in the journal."""
        entry = self._entries[name]
        entry.job.id = new_id
        entry.usage.rename(new_id)
        self._entries = {other.job.id: other for other in self._entries.values()}
        self.forgotten.discard(new_id)
        return [*_deleting_rows(name), *entry.history.rename(new_id), *entry.log.rename(new_id), *entry.rows()]

    def _load(self, tables: StoredRows) -> None:
        for job in tables["jobs"].values():
            entry = self._entries[job.id] = JobEntry(job, self._check_job, tables["counts"].get(job.id))
            if job.state not in ENDED_STATES:
                try:
                    job.apply_job_file(entry.file, entry.method)  # stored rows may lack what follows from the file
                except ConfigError as error:
                    job.state, job.reason = FAILED, f"this version cannot run it: {error}"
                    self.unreadable.append(job)
        for (name, _), closed_round in tables["rounds"].items():
            if name in self._entries:
                self._entries[name].history.put(closed_round)
        for (name, page), row in tables["usage"].items():  # a job's usage takes several numbered rows
            if name in self._entries:
                self._entries[name].usage.load(page, row)
        lines = grouped((name, line) for (name, _), line in tables["log"].items())
        for name in sorted(lines.keys() & self._entries.keys()):
            self._entries[name].log.load(lines[name])
