"""The agent as a pure state machine: events in, effects out. The daemon and the simulator run it.

Level-triggered: the coordinator's `Desired` names the jobs of this node, the `Supervisor` converges; the `Herald` times the messages.
Only messages that the user `coordinator` published are obeyed. Workers go on while the broker is away, and after a restart
the node serves by its stored `Assignments` until the coordinator speaks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, Struct, UnsetType
from msgspec.structs import replace

from fog_agent.daemon.assignments import Assignments, Stored, takes_requests
from fog_agent.daemon.effects import Effect, MeasureData, Renew, Say, SendLog, Speak, StoreTerm
from fog_agent.daemon.heartbeat_timing import COALESCE_S, Herald, earliest
from fog_agent.daemon.link_monitor import AGENT, LinkMonitor
from fog_agent.daemon.link_probes import LinkProbe
from fog_agent.daemon.supervised_job import Slot, answers, serves_steadily
from fog_agent.daemon.supervisor import AgentLimits, Supervisor
from fog_agent.shared.pipe_frames import LinkTerms
from fog_agent.shared.traffic_budget import Date
from fog_common.bus.base import LinkStats
from fog_common.errors import WireError
from fog_common.ids import COORDINATOR, is_id
from fog_common.telemetry.node_speed import SPEED_GAUGES, speed_facts
from fog_common.wire.control.fragments import dropping, smallest
from fog_common.wire.control.link_report import LinkKind, TransferState
from fog_common.wire.control.logs import PRIVATE_LOG, LogPiece, LogQuery
from fog_common.wire.control.messages import (
    MOST_WARNINGS,
    WARNING_LENGTH,
    Announce,
    Control,
    Desired,
    DesiredJob,
    Goodbye,
    Heartbeat,
    HeartbeatDelta,
    Identify,
    Presence,
    Probe,
    Profile,
    WorkerState,
)
from fog_common.wire.control.table_delta import expanded
from fog_common.wire.data.contents import Contents
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery
from fog_common.wire.security.enrolment import Renewal
from fog_common.wire.security.privacy import LedgerState
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.text import printable
from fog_common.wire.types import LARGEST

if TYPE_CHECKING:
    from fog_agent.daemon.file_cache import FileCache
    from fog_common.files.fetch import FileFetch
    from fog_common.files.store import FileStore

KEPT: Final = 4
"""Answers that are kept in case they are lost on their way."""


class StatsDesk:
    """Queries for statistics of the node's data sets: one is measured at a time, and the others wait by being repeated."""

    def __init__(self, node: str, effects: list[Effect]) -> None:
        self._node, self._effects = node, effects
        self._busy = False
        self._answers: dict[str, StatsAnswer] = {}

    def on_query(self, query: StatsQuery, refusal: str | None) -> None:
        """refusal: why the node does not answer it; None if it does."""
        ticket = query.ask.ticket
        if not (refusal or self._busy or ticket in self._answers):
            self._busy = True
            self._effects.append(Say(f"measuring a data set data={printable(query.ask.data, 64)!r} user={printable(query.user, 64)!r}"))
            self._effects.append(MeasureData(query))
        waiting = StatsAnswer(self._node, ticket, refusal=printable(refusal or "", 500))
        self._effects.append(Speak(waiting if refusal else self._answers.get(ticket, waiting)))

    def on_measured(self, answer: StatsAnswer) -> None:
        self._busy = False
        self._answers = dict([*self._answers.items(), (answer.ticket, answer)][-KEPT:])
        self._effects.append(Speak(answer))


HIGHEST: Final = LARGEST // 2
"""Incarnation from which a job may be told to go on: there must be room for those that follow."""
IDLE_REPORT_EVERY: Final = 4
SERVING_REPORT_EVERY: Final = 2
"""While nothing changes but measurements and counts, only one heartbeat in so many carries them."""
STUCK_S: Final = 30.0
"""Time without progress, on one connection, after which a transfer makes the agent probe its broker."""
RATE_NEWS_S: Final = 600.0
"""Shortest time between two announcements of a rate that transfers have measured."""


class Sample(Struct, frozen=True):
    """The shell's last measurements, sent with every heartbeat. An unknown figure is absent."""

    gauges: dict[str, float] = {}
    counters: dict[str, float] = {}
    energy_j: dict[str, float] = {}


class AgentCore:
    """See the module text. All times are `now` as given, in seconds of one monotonic clock."""

    def __init__(
        self,
        node: str,
        nonce: str,
        profile: Profile,
        limits: AgentLimits = AgentLimits(),
        incarnations: dict[str, int] | None = None,
        seed: int = 0,
        now: float = 0.0,
        submitted: dict[str, float] | None = None,
        files: Callable[[], FileStore] | None = None,
    ) -> None:
        """files: opens the node's store when a job first names a file; None: a store in memory."""
        self.node, self.nonce, self.profile = node, nonce, profile
        self.rejected = 0
        """Number of messages whose sender was not the coordinator."""
        self.sample = Sample()
        self._effects: list[Effect] = []
        random = Random(seed)
        self._herald = Herald(node, nonce, profile.site, limits.heartbeat_s, random, self._effects)
        self.ledgers: tuple[LedgerState, ...] = ()
        """As the shell has last read them."""
        self._withhold = limits.policy.withhold
        self._probe = LinkProbe(limits.probe_bytes, limits.chunk_bytes, self._effects)
        self._supervisor = Supervisor(limits, dict(incarnations or {}), random, self._effects, self._herald.changed, node, submitted or {})
        self._assignments = Assignments(self._effects, self._has)
        self.stats = StatsDesk(node, self._effects)
        self._open_store = files
        self._born = now
        self._desired = self._max_payload = self._term = 0
        self._devices = DeviceTable()
        self._coordinator = ""
        self._superseded: tuple[str, ...] = ()
        self._asked_for: set[str] = set()
        """Jobs whose tables the next announcement carries."""
        self._warnings: dict[str, str] = {}
        self.link = LinkMonitor(limits.policy)
        self._told_link: LinkKind | UnsetType | None = None
        """Of the last Desired; None before the first."""
        self._connected_at = self._rate_news_at = now

    # -- out ---------------------------------------------------------------------------------

    def take(self) -> list[Effect]:
        """Effects to perform now, in order; each is returned once."""
        effects = list(self._effects)
        self._effects.clear()
        return effects

    def next_timer(self) -> float | None:
        """Time at which on_timer() is due; None without a timer."""
        if self.exited:
            return None
        files = self._files
        times = (self._supervisor.next_timer(self.connected), self._herald.next_timer(), files.next_timer() if files is not None else None)
        return earliest((*times, self._assignments.retry_at))

    @property
    def slots(self) -> dict[str, Slot]:
        """job -> its slot, in the order in which the jobs came."""
        return self._supervisor.slots

    @property
    def incarnations(self) -> dict[str, int]:
        """job -> highest incarnation ever started here."""
        return self._supervisor.incarnations

    @property
    def connected(self) -> bool:
        return self._herald.connected

    @property
    def draining(self) -> bool:
        return self._supervisor.draining

    @property
    def exited(self) -> bool:
        return self._supervisor.exited

    @property
    def rtt_s(self) -> float | None:
        """Seconds of the last measured round trip to the broker; None before the first."""
        return self._probe.rtt_s

    @property
    def metered(self) -> bool:
        """By the node's own configuration, or by an operator's word."""
        return self._supervisor.limits.metered or self._told_link == "metered"

    @property
    def slow(self) -> bool:
        """Whether the last heartbeat has announced a long pause."""
        return self._herald.slow

    @property
    def sends_deltas(self) -> bool:
        """Whether the coordinator is known to understand a HeartbeatDelta."""
        return isinstance(self._told_link, str)

    @property
    def link_terms(self) -> LinkTerms:
        """What the connections have to keep to. Training workers and the download share the cap equally."""
        cap = self._supervisor.limits.policy.max_bytes_per_s
        return LinkTerms(self.metered, cap and cap / max(1, self._supervisor.training + (self._download is not None)))

    # -- in ----------------------------------------------------------------------------------

    def on_start(self, stored: Stored, now: float) -> None:
        """Take what the last process has stored, before any message. Jobs that need other nodes wait for the coordinator."""
        self._assignments.restore(stored)
        self._term = stored.term
        serving = {name: table for name, table in self._assignments.tables.items() if takes_requests(table) and self._sound(table)}
        for name, table in serving.items():
            self._devices = table.devices or self._devices
            self._effects.append(Say(f"resuming the stored deployment job={name}"))
        self._open_files(serving, now)
        self._supervisor.run(serving, now)

    def on_stored(self, job: str, why: str | None, now: float) -> None:
        """The outcome of a StoreTable, or with the job '' of a StoreEnds. why: the reason of a failure, or None."""
        self._assignments.on_written(job, not why, now)
        if why:
            text = f"its assignments cannot be stored ({why}), so a restart without the coordinator finds older ones or none; check its disk"
            self.on_warning("assignments", text, now)
        elif self._assignments.retry_at is None:
            self.on_warning("assignments", None, now)

    def on_shut_out(self, why: str, now: float) -> None:
        """The fleet refuses this node, so nobody could tell it to stop. It serves nothing, also after a restart, until a coordinator says so."""
        serving = [name for name, table in self._assignments.tables.items() if table.deployment is not None]
        if serving:
            self._effects.append(Say(f"this node stops serving {', '.join(serving)}: {why}", warning=True))
            self._assignments.drop(serving)
            self._depart({name: table for name, table in self._told.items() if table.deployment is None}, now)

    def on_connected(self, now: float, max_payload: int = 0) -> None:
        """max_payload: largest payload that the broker announces, in bytes; 0 = unknown."""
        self._herald.on_connected(now, hurried=self._transfers_much)
        self._probe.on_connected(max_payload)
        self._max_payload, self._connected_at = max_payload, now

    def on_disconnected(self) -> None:
        """The connection is lost: workers go on, and a drain waits for the broker, up to its limit."""
        self._herald.on_disconnected()
        self._probe.on_disconnected()
        self._supervisor.on_disconnected()
        if (files := self._supervisor.files) is not None:
            files.on_disconnected()

    def on_link(self, stats: LinkStats, today: Date, now: float) -> None:
        """The agent's own connection has measured this."""
        downloads = []
        if (download := self._download) is not None and (slot := self._supervisor.owner(download.file)) is not None:
            downloads.append(TransferState(slot.job, COORDINATOR, False, download.have_bytes, download.file.size_bytes))
        self.link.count.on_date(today)
        self.link.on_stats(now, AGENT, stats, downloads)
        self._link_changed(now)

    def on_worker_link(self, job: str, stats: LinkStats, transfers: Iterable[TransferState], now: float) -> None:
        self.link.on_stats(now, job, stats, transfers)
        self._link_changed(now)

    def on_message(self, message: Control, sender: str, now: float) -> None:
        """sender: user in the topic, which the broker's access list guarantees."""
        if isinstance(message, Presence):
            if sender == self.node and message.node == self.node:
                self._own_presence(message, now)
        elif isinstance(message, Probe) and sender == self.node:
            if (rate := self._probe.on_probe(message, now)) is not None:
                self._learn(now, bandwidth_bytes_s=self._capped(rate))
            self._limited(now)
        elif sender != COORDINATOR:
            self.rejected += 1
        elif isinstance(message, Desired):
            self._apply(message, now)
        elif isinstance(message, Identify):
            self._asked_for |= set(message.jobs)
            self._herald.asked(now)
        elif isinstance(message, LogQuery):
            self._effects.append(self._log_answer(message))
        elif isinstance(message, StatsQuery):
            self.stats.on_query(message, self._stats_refusal(message))
        elif isinstance(message, Renewal):
            self._effects.append(Renew(message.certificate))

    def on_file_frame(self, payload: bytes, now: float) -> None:
        """A payload of the coordinator about a stored file. WireError for a malformed one."""
        if (files := self._files) is not None:
            self._supervisor.warden.on_fetched(now, len(payload))
            if files.download is not None and (slot := self._supervisor.owner(files.download.file)) is not None:
                slot.downloaded_bytes += len(payload)
            self._fit(files)
            if files.on_frame(now, payload):
                self._files_changed(now)

    def on_unsealed(self, digest: str, why: str | None, now: float) -> None:
        """why: as in FileFetch.on_opened."""
        if (files := self._supervisor.files) is not None and files.on_unsealed(now, digest, why):
            self._files_changed(now)

    def on_worker_state(self, job: str, state: WorkerState, urgent: bool, now: float) -> None:
        if self._supervisor.on_state(job, state, urgent, now, self.connected):
            self._learn(now, **speed_facts(state.gauges))

    def on_worker_exited(self, job: str, incarnation: int, code: int, now: float, hint: str = "") -> None:
        """code: exit status, or minus the signal. hint: more, for a person (last line of the log, out of memory)."""
        answered = job in self._told and self.slots[job].stop_by is None and answers(self.slots[job].state)
        self._supervisor.on_exited(job, incarnation, code, now, hint)
        self.link.on_worker_ended(job)
        if answered and (stored := self._assignments.fallback(job)) is not None:  # the next worker would wait for a download
            self._depart(self._told | {job: stored}, now)

    def on_memory(self, used_bytes: dict[str, int], now: float) -> None:
        """Resident memory of the workers by job."""
        self._supervisor.on_memory(used_bytes, now)

    def on_measured(self, sample: Sample) -> None:
        self.sample = sample
        self._supervisor.warden.on_energy(sum(sample.energy_j.values()))

    def on_profile(self, profile: Profile) -> None:
        """Take a new profile, which goes out with the next announcement; figures that it lacks stay."""
        old = self.profile
        self.profile = replace(
            profile,
            **{name: getattr(profile, name) or getattr(old, name) for name in SPEED_GAUGES},
            bandwidth_bytes_s=profile.bandwidth_bytes_s or old.bandwidth_bytes_s,
            contents=profile.contents or old.contents,
            payload_bytes=old.payload_bytes,
            warnings=old.warnings,
        )

    def on_warning(self, subject: str, text: str | None, now: float) -> None:
        """Say what is wrong with this node in the log, in `fogctl node show` and in `fogctl doctor`.

        The text replaces the last one on this subject, and None withdraws it. Each change costs an announcement, so leave out figures that drift.
        """
        text = printable(text, WARNING_LENGTH) if text else None
        if text == self._warnings.get(subject):
            return
        if text:
            self._warnings[subject] = text
            self._effects.append(Say(text, warning=True))
        else:
            self._effects.append(Say(f"this warning has ended: {self._warnings.pop(subject)}"))
        self.profile = replace(self.profile, warnings=tuple(self._warnings.values())[:MOST_WARNINGS])
        self._herald.profile_changed(now)

    def on_renewed(self, profile: Profile, now: float) -> None:
        """Announce a changed profile, such as one with a new certificate."""
        self.on_profile(profile)
        self._herald.profile_changed(now)

    def on_contents(self, contents: tuple[Contents, ...], now: float) -> None:
        """The data sets of this node were opened."""
        if "class_counts" in self._withhold:
            contents = tuple(replace(each, counts={}) for each in contents)
        private = Contents("", problem="it has a privacy budget, so only `fog-agent check` on the node shows what it holds", open=True)
        contents = tuple(
            replace(private, name=each.name) if each.name in self._supervisor.limits.policy.privacy_budgets else each for each in contents
        )
        self.profile = replace(self.profile, contents=contents)
        self._herald.profile_changed(now)

    def _learn(self, now: float, **figures: float | None) -> None:
        """Take figures into the profile, and announce those that are new or differ by a tenth."""
        news = {}
        for name, figure in figures.items():
            known = getattr(self.profile, name)
            if figure and (not known or abs(figure - known) > 0.1 * known):
                news[name] = figure
        if news:
            self.profile = replace(self.profile, **news)
            self._herald.profile_changed(now)

    def _link_changed(self, now: float) -> None:
        if (refusal := self.link.count.refusal) != self._supervisor.month_refusal:
            self._supervisor.on_month(refusal, now)
            self.on_warning("month", refusal, now)
        known, measured = self.profile.bandwidth_bytes_s, self.link.bandwidth_bytes_per_s
        rate = measured and self._capped(measured)
        if rate and (not known or (now >= self._rate_news_at + RATE_NEWS_S and not known / 2 < rate < known * 2)):
            self._rate_news_at = now
            self._learn(now, bandwidth_bytes_s=rate)
        stuck = min(self.link.still_s(now), now - self._connected_at) >= STUCK_S or (self._download is not None and self._download.stalled)
        if stuck and self.connected:
            self._probe.on_stuck(now)

    def _capped(self, bytes_per_s: float) -> float:
        """Return the part of this rate that training may use."""
        return min(bytes_per_s, self._supervisor.limits.policy.max_bytes_per_s or bytes_per_s)

    def _limited(self, now: float) -> None:
        """Announce a change of the length up to which the broker passes messages on."""
        if (most := self._probe.payload_bytes) != self.profile.payload_bytes:
            self.profile = replace(self.profile, payload_bytes=most)
            self._herald.announce_by(now + COALESCE_S)
            self._effects.append(Say(dropping(most) if most else "the broker no longer drops long messages", warning=bool(most)))

    def on_stop(self, now: float) -> None:
        """On SIGTERM send a Goodbye, let the coordinator move the tasks, then end. A second SIGTERM ends at once.

        A broker that is away may come back within the limit; the Goodbye then goes out with the announcement.
        """
        supervisor = self._supervisor
        if supervisor.draining:
            supervisor.leave(now, "a second stop signal arrived")
            return
        supervisor.draining = True
        if self.connected:
            self._effects.append(Speak(Goodbye(self.node, self.nonce)))
            self._beat(now)
        supervisor.drain(now, self._herald.met)

    def on_timer(self, now: float) -> None:
        """Call when next_timer() is reached, or at any other time."""
        if self.exited:
            return
        if (files := self._files) is not None:
            files.payload_bytes = smallest(self._max_payload, self.profile.payload_bytes)
            self._fit(files)
            if files.on_timer(now):
                self._files_changed(now)
        self._supervisor.on_timer(now, self.connected)
        self._assignments.on_timer(now)
        if self._herald.announces(now):
            self._announce(now)
        if self._herald.refreshes(now):
            self._herald.show(now)
        if self._herald.beats(now):
            self._beat(now)

    # -- inside ------------------------------------------------------------------------------

    @property
    def _files(self) -> FileCache | None:
        """None also while a limit of the day is reached: nothing is fetched then."""
        files = self._supervisor.files
        return files if files is not None and not self._supervisor.warden.spent() else None

    @property
    def _download(self) -> FileFetch | None:
        return None if (files := self._files) is None else files.download

    @property
    def _transfers_much(self) -> bool:
        """Whether the node trains or downloads, beside which heartbeats cost little."""
        return self._supervisor.training > 0 or self._download is not None

    def _fit(self, files: FileCache) -> None:
        cap = self._supervisor.limits.policy.max_bytes_per_s
        files.rtt_s, files.max_bytes_per_s = self._probe.shortest_s or 0.0, cap and cap / (self._supervisor.training + 1)

    def _follow_link(self, link: LinkKind | UnsetType, now: float) -> None:
        """Take the coordinator's word on the link."""
        was_metered, self._told_link = self.metered, link
        if self.metered and not was_metered:
            self._probe.cancel()
        if self.metered != was_metered or self._may_be_slow != self._herald.slow:
            self._herald.changed(now)
        too_old = "`link: metered` saves little, because the coordinator is too old for it; upgrade the coordinator"
        self.on_warning("link", too_old if self.metered and link is UNSET else None, now)

    @property
    def _may_be_slow(self) -> bool:
        return self.metered and self._told_link is not UNSET and not self._transfers_much and not self.draining

    @property
    def _report_every(self) -> int:
        """One heartbeat in so many has to report."""
        running = [slot for slot in self.slots.values() if slot.running]
        if self.draining or self._download is not None or not all(map(serves_steadily, running)):
            return 1
        return SERVING_REPORT_EVERY if running else IDLE_REPORT_EVERY

    def _apply(self, desired: Desired, now: float) -> None:
        if desired.term is not UNSET and desired.term != self._term:
            self._herald.changed(now)  # the heartbeat tells every coordinator which term counts
            if desired.term < self._term:
                return
            self._term, self._superseded = desired.term, tuple(nonce for nonce in self._superseded if nonce != desired.nonce)
            self._effects.append(StoreTerm(desired.term))
        if desired.nonce in self._superseded or (desired.nonce == self._coordinator and desired.number < self._desired):
            return  # from a former coordinator process, or older than the last one
        if desired.nonce != self._coordinator:
            if self._coordinator:
                self._superseded = (*self._superseded[-7:], self._coordinator)
            self._coordinator = desired.nonce
        if desired.revoked:
            self.on_shut_out("it is revoked; enrol it under another name", now)
        else:
            self._follow_link(desired.link, now)
        known = self._told
        try:
            told = {job.job: expanded(job, known.get(job.job)) for job in filter(self._sound, desired.jobs)}
            paused = [expanded(job, None) for job in filter(self._sound, desired.held)]
            self._devices = self._devices.updated(desired.devices)
        except WireError as error:  # a Desired that is not confirmed comes again, with whole tables
            self._effects.append(Say(f"requesting the table again why={printable(str(error), 200)!r}", warning=True))
            return
        wanted = {name: self._with_devices(job) for name, job in ({name: known[name] for name in desired.untouched if name in known} | told).items()}
        news = desired.number != self._desired
        self._desired = desired.number
        if self.draining and (desired.release or not wanted):
            self._supervisor.leave(now, "released")
        self._open_files(wanted, now)
        news |= self._supervisor.on_desired(wanted, now, {*desired.paused, *desired.untouched}, desired.removed)
        news |= self._store(desired, [*(wanted[name] for name in told), *paused])
        if news or self.draining:
            self._herald.changed(now)

    def _store(self, desired: Desired, tables: list[DesiredJob]) -> bool:
        """tables: those of the Desired, with all their rows. Returns whether the heartbeat shows a change."""
        before = self._assignments.held(self.slots)
        self._assignments.on_desired(desired, tables, self._devices, self.draining)
        return self._assignments.held(self.slots) != before

    @property
    def _told(self) -> dict[str, DesiredJob]:
        """The jobs that should run here."""
        return {name: slot.desired for name, slot in self.slots.items() if slot.desired is not None}

    def _depart(self, wanted: dict[str, DesiredJob], now: float) -> None:
        """Run other jobs than the last Desired names. The heartbeat withdraws its confirmation, so a coordinator that lives repeats it."""
        self._desired = 0
        self._supervisor.run(wanted, now)
        self._herald.changed(now)

    def _with_devices(self, job: DesiredJob) -> DesiredJob:
        return replace(job, devices=self._devices) if takes_requests(job) else job

    def _open_files(self, wanted: dict[str, DesiredJob], now: float) -> None:
        if self._supervisor.files is None and any(job.all_files for job in wanted.values()):
            from fog_agent.daemon.file_cache import FileCache

            store = self._open_store() if self._open_store is not None else None
            self._supervisor.files = FileCache(store, self._effects, bool(self.profile.certificate), self._supervisor.limits.sealed_only)
            self._supervisor.files.bar(now, self._supervisor.month_refusal)

    def _has(self, release: Release) -> bool:
        files = self._supervisor.files
        return files is not None and all(map(files.has, release.files))

    def _files_changed(self, now: float) -> None:
        self._supervisor.on_files(now)
        self._assignments.on_files()

    def _log_answer(self, query: LogQuery) -> Effect:
        policy = self._supervisor.limits.policy
        if policy.logs is False:
            return Speak(LogPiece(self.node, query.ticket, refusal="policy.logs is false in its agent's configuration"))
        if policy.logs is None and policy.privacy_budgets:
            return Speak(LogPiece(self.node, query.ticket, refusal=PRIVATE_LOG))
        return SendLog(query, query.job in self.slots and self.slots[query.job].running)

    def _stats_refusal(self, query: StatsQuery) -> str | None:
        limits = self._supervisor.limits
        if limits.sealed_only and not query.ask.certificate:
            return "this node sends statistics only sealed, which needs `identity:` in fogctl.yaml"
        return limits.policy.stats_refusal(query.user, query.ask.data) or self._supervisor.warden.spent()

    def _sound(self, job: DesiredJob) -> bool:
        """Whether the agent can act on it; the other jobs of the message go on."""
        if is_id(job.job) and job.placement.job == job.job and 0 <= job.floor <= HIGHEST:  # the id becomes a file name
            return True
        self.rejected += 1
        self._effects.append(Say(f"a job that this agent cannot run was left out job={job.job[:40]!r} floor={job.floor}", warning=True))
        return False

    def _own_presence(self, presence: Presence, now: float) -> None:
        trip = self._herald.on_presence(presence, now, self._supervisor.leaving)
        if trip is not None:
            self._probe.trip(trip)
            self._probe.start(now, self.profile.bandwidth_bytes_s is not None, frugal=self.metered or bool(self._supervisor.month_refusal))

    def _announce(self, now: float) -> None:
        if self.draining:
            self._effects.append(Speak(Goodbye(self.node, self.nonce)))
        tables = tuple(replace(table, devices=None) for name, table in (self._assignments.tables | self._told).items() if name in self._asked_for)
        self._asked_for = set()
        profile = replace(self.profile, rtt_s=self._probe.shortest_s)
        self._effects.append(Speak(Announce(self.node, self.nonce, profile, tables, ended=self._assignments.ends)))
        self._herald.slow = self._may_be_slow
        self._herald.show(now)
        self._beat(now)
        if (files := self._supervisor.files) is not None:
            files.on_connected(now)

    def _beat(self, now: float) -> None:
        if self.sends_deltas and self._herald.may_be_empty(self._report_every) and self._herald.slow == self._may_be_slow:
            self._herald.beaten(now, again=False)
            self._effects.append(Speak(HeartbeatDelta()))
            return
        self._herald.slow = self._may_be_slow
        last = self._supervisor.take_last_words()
        self._herald.beaten(now, again=bool(last))  # the next heartbeat reports that these workers are gone
        gauges, counters = dict(self.sample.gauges), dict(self.sample.counters)
        if self.rtt_s is not None:
            gauges["rtt_seconds"] = self.rtt_s
        if self.rejected:
            counters["rejected_sender"] = float(self.rejected)
        heartbeat = Heartbeat(
            node=self.node,
            nonce=self.nonce,
            desired=self._desired,
            workers=(*self._supervisor.states(now), *last),
            draining=self.draining,
            uptime_s=now - self._born,
            gauges=gauges,
            counters=counters,
            energy_j=dict(self.sample.energy_j),
            site=self.profile.site,
            held=self._assignments.held({*self.slots, *(state.job for state in last)}),
            ledgers=self.ledgers or UNSET,
            term=self._term or UNSET,
            link=self.link.report(self.metered, self.link.transfers(now)) or UNSET,
            slow=self._herald.slow or UNSET,
        )
        self._effects.append(Speak(heartbeat))
