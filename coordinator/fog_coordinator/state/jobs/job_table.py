"""The jobs that the coordinator remembers: one entry per job, with its history, log, counters and seats. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_common.telemetry.inference_counters import REQUESTS
from fog_common.wire.api.states import ENDED, FAILED, PLACED
from fog_common.wire.byte_counters import Planes
from fog_common.wire.control.messages import DesiredJob
from fog_common.wire.text import gist, listed
from fog_coordinator.state.counters import Tally
from fog_coordinator.state.effects import Row, Tables
from fog_coordinator.state.jobs.assignments import Seat
from fog_coordinator.state.jobs.history import History, Log
from fog_coordinator.state.jobs.job import Job, decode_job
from fog_coordinator.state.jobs.usage import RoundUsage
from fog_coordinator.state.problem_texts import Alike, cut
from fog_learning.core.method import Method
from fog_learning.job.sections import JobFile

TOGETHER_S: Final = 300.0
"""Age of a line up to which the same mistake is added to it."""
OPEN: Final = 32
"""Lines to which something can be added, the newest ones."""


@dataclass(slots=True)
class _Quote:
    number: int
    """Of its line."""
    at: float
    alike: Alike
    times: Counter[str]
    """Node -> its reports."""


class Quotes:
    """Words of nodes in a job's log: a mistake has one line, which names more nodes as they report it."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._open: dict[tuple[str, str], _Quote] = {}

    def add(self, now: float, node: str, lead: str, words: str) -> Row:
        """The journal's row of the line 'LEAD: WORDS'. lead: with `{}` in place of the nodes."""
        words = cut(words)
        key = (lead, gist(words))
        if (quote := self._open.get(key)) is not None and now - quote.at < TOGETHER_S:
            quote.alike.add(node, words)
            quote.times[node] += 1
            most = max(quote.times.values())
            often = "" if most == 1 else f" ({most} times)" if len(quote.times) == 1 else f" (up to {most} times each)"
            if row := self._log.amend(quote.number, f"{lead.format(listed(list(quote.times)))}{often}: {quote.alike.text}"):
                return row
        row = self._log.add(now, f"{lead.format(node)}: {words}")
        self._open.pop(key, None)
        self._open[key] = _Quote(self._log.lines[-1].number, now, Alike(node, words), Counter([node]))
        if len(self._open) > OPEN:
            del self._open[next(iter(self._open))]
        return row


Check = Callable[[Mapping[str, Any]], tuple[JobFile, Method]]
"""Job file as builtins -> (its types, its method). ConfigError if it is invalid."""


class JobCounters(Struct, frozen=True):
    """The sums of a job that a scrape shows."""

    sent: Planes
    ideal_bytes: int
    sums: dict[str, float]
    """As in Tally."""
    energy_by: dict[str, float]
    requests: dict[str, float]
    """Of a job that serves: node -> its inference requests."""


class Entry:
    """A job with its history, log and counters, and what only this process of the coordinator knows of it."""

    def __init__(self, job: Job, check: Check, counts: bytes | None = None) -> None:
        """counts: the tally's row of the journal."""
        self.job = job
        self.history = History(job.id)
        self.usage = RoundUsage(job.id)
        self.log = Log(job.id)
        self.quotes = Quotes(self.log)
        self.tally = Tally(counts)
        """Counters of the job's workers."""
        self.noise: set[tuple[float, float]] = set()
        """The kinds of noise that are known to be in `Job.rdp`."""
        self.kept = self._counters()
        """As the journal has them."""
        self.reported = False
        """A worker has reported since they were written."""
        self.round_closed = False
        """Since the table was last settled, in a job whose tree may change."""
        self.regroup_at = 0.0
        """Earliest time of the next search for a better tree."""
        self.keep_at = 0.0
        """Time before which FleetState.keep_some does not write them again."""
        self.unsettled: Sequence[Seat] | None = None
        """Seats that were not at rest when the table was last brought up to date; None: unknown."""
        self.indexed: object = None
        """The facts by which the desk then noted the job's nodes; None: unknown."""
        self.newcomers: set[str] = set()
        """Nodes without a slot that have announced themselves since then."""
        self.abreast: set[str] = set()
        """Nodes that have shown a view that is known here: they cannot have heard of a newer one, whatever they say later."""
        self.doubted: set[str] = set()
        """Nodes that say that they know a newer table, and have not shown it."""
        self.shown: dict[str, DesiredJob] = {}
        """Node -> what it runs of a serving job, until that is taken over."""
        self._check = check
        self._read: tuple[JobFile, Method] | None = None

    @property
    def file(self) -> JobFile:
        """The job file. ConfigError if this version of the program cannot read it: possible for ended jobs only."""
        return self._checked()[0]

    @property
    def method(self) -> Method:
        """The method of the job file. ConfigError as of `file`."""
        return self._checked()[1]

    @property
    def last_round(self) -> int:
        """The last round that is known to be closed."""
        return max(self.history.newest, self.job.adopted_round)

    def rows(self) -> list[Row]:
        """The journal's rows of the job and its tally, and those of the usage that have changed; for one transaction."""
        self.kept, self.reported = self._counters(), False
        return [self.job.row(), self.tally.row(self.job.id), *self.usage.rows()]

    def _counters(self) -> JobCounters:
        requests = {node: self.tally.of(node, REQUESTS) or 0.0 for node in self.tally.nodes()} if self.job.serves else {}
        return JobCounters(self.job.sent(), self.job.ideal_bytes(), dict(self.tally.sums), dict(self.job.energy_by), requests)

    @property
    def seats(self) -> Mapping[str, Seat]:
        """task -> seat."""
        return self.job.seating.by_task

    @property
    def watched(self) -> Sequence[Seat]:
        """Seats that may change without news of their own nodes."""
        return self.job.seats if self.unsettled is None else self.unsettled

    def index(self) -> None:
        """Any seat may have changed."""
        self.unsettled = self.indexed = None

    def replace_spec(self, spec: dict[str, Any]) -> None:
        self.job.spec, self._read = spec, None

    def _checked(self) -> tuple[JobFile, Method]:
        if self._read is None:
            try:
                self._read = self._check(self.job.spec)
            except ConfigError:
                raise
            except Exception as error:  # a fault of the check costs this job, not the others
                raise ConfigError(f"its job file cannot be read: {type(error).__name__}: {str(error)[:200]}") from error
        return self._read


class JobTable:
    """Entries by job id, in the order of submission."""

    def __init__(self, check: Check, tables: Tables) -> None:
        """tables: of the journal. Jobs that this version cannot run become FAILED, see `unreadable`."""
        self._check = check
        self._entries: dict[str, Entry] = {}
        self.forgotten: set[str] = set()
        """Ended jobs that are not remembered; a worker that comes back with one of them ends."""
        self.unreadable: list[Job] = []
        """Jobs that failed because this version of the program cannot read their job file; the caller writes their rows."""
        self._load(tables)
        self._order = max((entry.job.order for entry in self), default=0)

    def __contains__(self, name: object) -> bool:
        return name in self._entries

    def __getitem__(self, name: str) -> Entry:
        return self._entries[name]

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, name: str) -> Entry | None:
        return self._entries.get(name)

    @property
    def names(self) -> set[str]:
        return set(self._entries)

    @property
    def jobs(self) -> list[Job]:
        return [entry.job for entry in self._entries.values()]

    @property
    def live(self) -> list[Entry]:
        """Entries whose job has not ended."""
        return [entry for entry in self._entries.values() if entry.job.state not in ENDED]

    @property
    def placed(self) -> list[Entry]:
        """Entries whose job has nodes of its own."""
        return [entry for entry in self._entries.values() if entry.job.state in PLACED]

    def serving(self, model: str) -> Entry | None:
        """The one job that serves a model of this name, or is about to."""
        return next((entry for entry in self.live if entry.job.serves and entry.job.pinned and entry.job.pinned[0] == model), None)

    def add(self, job: Job) -> Entry:
        """Add a new job, last in the order of submission."""
        self._order += 1
        job.order = self._order
        self.forgotten.discard(job.id)
        entry = self._entries[job.id] = Entry(job, self._check)
        return entry

    def is_older(self, submitted_at: float, keep: int) -> bool:
        """Whether a job of that time would have been forgotten by now: `keep` ended jobs are remembered, and all are newer."""
        ended = [job.submitted_at for job in self.jobs if job.state in ENDED]
        return len(ended) >= keep and submitted_at < min(ended)

    def surplus(self, keep: int) -> list[Job]:
        """The oldest ended jobs beyond `keep`."""
        ended = sorted((job for job in self.jobs if job.state in ENDED), key=lambda job: job.order)
        return ended[: max(0, len(ended) - keep)]

    def remove(self, name: str) -> list[Row]:
        """Forget a job; returns the rows that remove it from the journal."""
        del self._entries[name]
        self.forgotten.add(name)
        return [Row(table, (name,), None) for table in ("jobs", "rounds", "log", "counts", "usage")]

    def _load(self, tables: Tables) -> None:
        counts = {str(name): body for (name, *_), body in tables.get("counts", [])}
        for _, body in tables.get("jobs", []):
            job = decode_job(body)
            entry = self._entries[job.id] = Entry(job, self._check, counts.get(job.id))
            if job.state not in ENDED:
                job.note_workers()  # the rows of version 0.1 lack this, and what follows
                try:
                    job.heed(entry.file, entry.method)
                except ConfigError as error:
                    job.state, job.why = FAILED, f"this version cannot run it: {error}"
                    self.unreadable.append(job)
        for (name, *_), body in tables.get("rounds", []):
            if name in self._entries:
                self._entries[str(name)].history.load(body)
        for (name, page), body in tables.get("usage", []):
            if name in self._entries:
                self._entries[str(name)].usage.load(int(page), body)
        lines: dict[str, list[bytes]] = {}
        for (name, *_), body in tables.get("log", []):
            lines.setdefault(str(name), []).append(body)
        for name in sorted(lines.keys() & self._entries.keys()):
            self._entries[name].log.load(lines[name])
