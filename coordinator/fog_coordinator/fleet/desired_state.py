"""The `Desired` messages, which tell each node the jobs to run; level-triggered. Pure.

A Desired is sent when its content changes, and again (at most every resend_s) until the node's heartbeat confirms it. It has the node's part of
each table (fog_coordinator.fleet.table_excerpts); a long one as its difference from the one that the node has confirmed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from fog_common.ids import CLOUD_SITE
from fog_common.sealing.signed_tables import digest_of, terms_of
from fog_common.wire.api.states import ENDED, PAUSED, PLACED
from fog_common.wire.control.fragments import smallest
from fog_common.wire.control.messages import Desired, DesiredJob, Placement, WorkerState
from fog_common.wire.control.retained_jobs import MOST_ENDS, HeldJob, JobEnd, Pause
from fog_common.wire.control.table_delta import header
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.devices import DeviceTable
from fog_common.wire.types import FEW, LARGEST
from fog_coordinator.files.stored_files import FileGrant
from fog_coordinator.fleet.serving_deployment import deployment_of
from fog_coordinator.fleet.table_excerpts import Excerpt, Excerpts
from fog_coordinator.fleet.table_visibility import Contacts
from fog_coordinator.security.job_keys import JobKeys, key_holder
from fog_coordinator.security.table_mac import Seal
from fog_coordinator.state.effects import Tell
from fog_coordinator.state.jobs.job import Job
from fog_coordinator.state.jobs.job_table import Entry, JobTable
from fog_coordinator.state.jobs.worker_reports import READY
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.nodes.node_table import Registry
from fog_coordinator.state.timeouts import Rules


class PausedTables:
    """The tables that nodes store of a paused job, from which a coordinator without its journal takes the job over (ADR 55).

    Of one job, as its row in the journal is now. They carry no key, also if the job is sealed.
    """

    def __init__(self, entry: Entry, excerpts: Excerpts, seal: Seal, inline_rows: int, inputs: Inputs | None) -> None:
        """inputs: of the job, as its nodes are told them."""
        self._inputs = inputs
        job = self._job = entry.job
        self._excerpts, self._seal, self._inline_rows = excerpts, seal, inline_rows
        self._short = Pause(entry.last_round, job.why if job.state == PAUSED else "", job.sealed, job.age_s(job.since))
        moving = (seat.task for seat in job.seats if seat.movable or seat.heir)
        self._long = replace(self._short, stale=dict(job.stale), saves={task: dict(job.saves[task]) for task in moving if task in job.saves})
        self._tables: dict[str, DesiredJob] = {}

    def of(self, node: str) -> DesiredJob | None:
        """None for a node without a task in a job that serves."""
        job = self._job
        if job.serves and not job.seating.on(node):
            return None
        if node not in self._tables:
            excerpt = self._excerpts.of(node)
            table = DesiredJob(
                job=job.id,
                spec=job.told_spec,
                placement=excerpt.placement,
                inputs=self._inputs,
                submitted_at=job.submitted_at,
                user=job.user,
                files=job.files,
                deployment=deployment_of(job, node),
                pause=self._short if excerpt.placement.partial else self._long,
            )
            if job.serves or not excerpt.seal:
                excerpt.seal = self._seal.of(table)
            if not job.serves and len(excerpt.placement.tasks) > self._inline_rows:
                table = replace(table, placement=header(excerpt.placement, self._excerpts.own(node)), delta=excerpt.delta_from(None))
            self._tables[node] = replace(table, seal=excerpt.seal)
        return self._tables[node]


class Desk:
    """Works out what each node should run, and remembers what it was sent and has confirmed.

    Call `index` after a job's table has changed, and `changed` for one node. `due` and `tell` return the messages to send.
    """

    def __init__(self, nonce: str, registry: Registry, book: JobTable, rules: Rules, seal: Seal, keys: JobKeys) -> None:
        self._nonce = nonce
        self.seal = seal
        self.keys = keys
        self._registry = registry
        self._book = book
        self._rules = rules
        self._number = 0
        self._wanted: dict[str, list[str]] = {}  # node -> its jobs, in the order in which they were placed there
        self._tables: dict[str, Excerpts] = {}  # by job
        self._indexed: set[str] = set()  # jobs whose tables may be out of date
        self._sent: dict[str, dict[str, Excerpt]] = {}  # node -> job -> table of the node's last Desired
        self._devices = registry.records.devices  # the table for which nodes were last marked as stale
        self._sent_devices: dict[str, DeviceTable] = {}  # node -> table of its last Desired, shared by all that have it
        self._files: dict[str, FileGrant] = {}  # node -> files that its last Desired names
        self._lengths: dict[str, int] = {}  # job -> longest message that passes all brokers on its way
        self._ahead: dict[str, set[str]] = {}  # job -> nodes whose last heartbeat showed more of it than is known here
        self._paused: dict[str, set[str]] = {}  # job -> nodes that keep its Saves
        self._paused_tables: dict[str, PausedTables] = {}  # by job, from their first use until its row is written again
        self._held: dict[str, dict[str, HeldJob]] = {}  # node -> job -> table on its disk without a worker, by its last heartbeat
        self.ended: dict[tuple[str, float], None] = {}
        """(job, submitted_at) of jobs that are not in the book, and have ended: by the ends that nodes keep, or by an operator's word."""
        self._stale: set[str] = set()  # nodes whose Desired may have changed
        self._renew: set[str] = set()  # nodes that get a Desired although tables and jobs are the same

    def index(self, job: Job) -> list[str]:
        """Note the nodes that run this job now, and mark the nodes whose Desired changes. Returns the lost members of a sealed job."""
        nodes, lost = job.participants(), []
        if job.sealed and job.state in PLACED:  # a node that drains is a member while it keeps a task, so that its restart costs no key
            members = [node for node in map(self._registry.get, nodes) if node is not None and key_holder(node) is not None]
            nodes, lost = {node.node for node in members}, self.keys.note_members(job, members)
        nodes = {name for name in nodes if not self._released(job, name)}
        for name, jobs in self._wanted.items():
            if job.id in jobs and name not in nodes:
                jobs.remove(job.id)
                if (node := self._registry.get(name)) is not None:
                    node.reserved.pop(job.id, None)
                self._stale.add(name)
        for name in sorted(nodes):
            jobs = self._wanted.setdefault(name, [])
            if job.id not in jobs:
                jobs.append(job.id)
            if job.serves and (node := self._registry.get(name)) is not None:
                node.reserved[job.id] = job.serving_bytes(name)
        self._stale |= nodes | self._paused.pop(job.id, set())
        self.written(job)
        if job.under_way and job.paused_at is not None:
            self._paused[job.id] = job.visited()
            self._stale |= self._paused[job.id]
        if nodes:
            self._lengths[job.id] = self._longest(job)
            self._indexed.add(job.id)
        else:
            self._lengths.pop(job.id, None)
            self.forget_tables(job)
        return lost

    def written(self, job: Job) -> None:
        """The job's row has changed, and with it perhaps what its nodes are to store while it is paused."""
        self._paused_tables.pop(job.id, None)

    def note_held(self, node: Node, held: Iterable[HeldJob]) -> None:
        self._held.pop(node.node, None)
        if tables := {each.job: each for each in held}:
            self._held[node.node] = tables

    def claims(self, node: Node) -> Mapping[str, WorkerState | HeldJob]:
        """Job -> its worker on the node, or else its table there."""
        return {**self._held[node.node], **node.workers} if node.node in self._held else node.workers

    def has_other_members(self, job: Job, names: Iterable[str]) -> bool:
        """Whether one of these nodes of a sealed job has got or lost the right to its key since `index`."""
        return any(self.keys.is_outdated(job, name, self._registry.get(name)) for name in names if job.involves(name))

    def forget_tables(self, job: Job) -> None:
        """It is unknown which tables the job's nodes have: each is told the next one."""
        self._tables.pop(job.id, None)
        self._indexed.discard(job.id)

    def changed(self, node: str, renew: bool = False) -> None:
        """Mark a node whose Desired may have changed. renew: it has changed beside its tables (an acknowledgement of rounds)."""
        self._stale.add(node)
        if renew:
            self._renew.add(node)

    def untouched(self, node: Node) -> tuple[str, ...]:
        """Jobs of which this node knows more than the coordinator: unknown ones, and those with a newer view there. They go on as they are."""
        return tuple(claim.job for claim in self.claims(node).values() if self._is_news(node, claim))[:FEW]

    def _is_news(self, node: Node, claim: WorkerState | HeldJob) -> bool:
        if self._has_ended(node, claim):
            return False
        if (entry := self._book.get(claim.job)) is None or entry.job.state in ENDED:
            return True
        return (claim.view > entry.job.view or self.lacks_seat(entry.job, node.node)) and node.node not in entry.doubted

    def _has_ended(self, node: Node, claim: WorkerState | HeldJob) -> bool:
        if (claim.job, claim.submitted_at) in self.ended or self.is_obsolete(node, claim):
            return True
        if (entry := self._book.get(claim.job)) is None:
            return claim.job in self._book.forgotten
        return entry.job.state in ENDED and claim.submitted_at <= entry.job.submitted_at

    def _ends(self, node: Node) -> tuple[JobEnd, ...]:
        """Of the jobs that the node has to give up for good."""
        claimed = ((claim.job, claim.submitted_at) for claim in self.claims(node).values() if self._has_ended(node, claim))
        return tuple(self.seal.end_of(job, at) for job, at in list(dict.fromkeys((*node.removed.items(), *claimed)))[-MOST_ENDS:] if at)

    def _kept(self, node: Node) -> tuple[str, ...]:
        """Jobs whose Saves stay on the node: paused ones, and those that wait for an operator to admit the node again."""
        names = {name for name, nodes in self._paused.items() if node.node in nodes}
        if self._registry.records.is_unadmitted(node.node):
            entries = filter(None, map(self._book.get, self.claims(node)))
            names.update(entry.job.id for entry in entries if entry.job.adopted and entry.job.state not in ENDED)
        return tuple(sorted(names))

    def _to_store(self, node: str, names: Iterable[str]) -> list[DesiredJob]:
        """The node's tables of those of the jobs that are paused, or resumed and still queued."""
        tables = []
        for name in names:
            entry = self._book[name]
            if entry.job.state in PLACED or node not in self._paused.get(name, ()):
                continue
            if name not in self._paused_tables:
                excerpts, inputs = self._cut(entry.job, None, None), self.keys.told_inputs(entry.job)
                self._paused_tables[name] = PausedTables(entry, excerpts, self.seal, self._rules.inline_rows, inputs)
            tables.append(self._paused_tables[name].of(node))
        return [table for table in tables if table is not None]

    def lacks_seat(self, job: Job, node: str) -> bool:
        """Whether the node's seat may have been lost with the journal: no other node of a serving job knows of it."""
        return job.adopted and job.serves and job.state in PLACED and node not in job.tops and not job.seating.on(node)

    def is_obsolete(self, node: Node, worker: WorkerState | HeldJob) -> bool:
        """Whether a worker or a table is of a removed job, or of one whose name another job has now. Its reports count nowhere."""
        entry = self._book.get(worker.job)
        if entry is None:
            return worker.job in node.removed and worker.submitted_at <= node.removed[worker.job]
        if entry.job.state in ENDED:
            return 0.0 < worker.submitted_at < entry.job.submitted_at
        return worker.submitted_at not in (0.0, entry.job.submitted_at)

    def wants(self, node: str, job: str) -> bool:
        """Whether the node is to run a worker of the job."""
        return job in self._wanted.get(node, ())

    def files_of(self, node: str) -> FileGrant:
        """The stored files that the node may read: those of its last Desired, while it is online."""
        known = self._registry.get(node)
        return self._files.get(node, FileGrant())._replace(holder=known.holder) if known is not None and known.online else FileGrant()

    def is_behind(self, job: Job) -> bool:
        """Whether a node may know a newer table of the job."""
        names = self._ahead.pop(job.id, set()) - self._book[job.id].abreast
        ahead = {name for name in names if (node := self._registry.get(name)) is not None and node.online and job.id in self.untouched(node)}
        if ahead:
            self._ahead[job.id] = ahead
        return bool(ahead)

    def measure(self, entries: Iterable[Entry]) -> None:
        """A node found another longest message at its broker: tell it to the nodes of the jobs that it concerns."""
        for entry in entries:
            length = self._longest(entry.job)
            if length != self._lengths.get(entry.job.id):
                self._lengths[entry.job.id] = length
                for name in entry.job.participants():
                    self.changed(name, renew=True)

    def _longest(self, job: Job) -> int:
        """Longest message that passes the brokers of the job's nodes, and that of the cloud, where its result comes in; 0 = of any length."""
        nodes = job.participants()
        return smallest(*(node.profile.payload_bytes for node in self._registry if node.profile.site == CLOUD_SITE or node.node in nodes))

    def placement(self, job: Job) -> Placement:
        """The job's whole table. An ingress peer that is not a node is an operator, whose inbox is in the cloud. A task that stays
        on a revoked node has no site, and so no address."""
        named = {*job.buddies.values(), *job.ingress_told, *(seat.fetch for seat in job.seats)}
        nodes = {name: (node.profile.site, node.profile.tier) for name in named if (node := self._registry.get(name)) is not None}
        table = job.placement(dict.fromkeys(job.ingress_told, (CLOUD_SITE, "cloud")) | nodes)
        revoked = self._registry.records.revoked
        return replace(table, tasks=tuple(replace(peer, site="") if peer.node in revoked else peer for peer in table.tasks))

    def _excerpts(self, job: Job) -> Excerpts:
        """The tables of the job's nodes, made once for a view."""
        tables = self._tables.get(job.id)
        if tables is None or job.id in self._indexed:
            self._indexed.discard(job.id)
            common = (job.told_spec, job.submitted_at, job.inputs, job.user, epoch.number if (epoch := self.keys.of(job)) else 0)
            if tables is None or not job.view or (tables.whole.view, tables.common) != (job.view, common):
                tables = self._tables[job.id] = self._cut(job, common, tables)
        return tables

    def _cut(self, job: Job, common: object, before: Excerpts | None) -> Excerpts:
        entry, whole = self._book[job.id], self.placement(job)
        cutting = job.serving.cutting if job.serving is not None else None
        contacts = Contacts(whole, entry.file, entry.method, self._rules.witnesses, {} if cutting is None else cutting.index.partners)
        return Excerpts(whole, contacts, common, before)

    def lags(self, node: Node) -> bool:
        """Whether the node has not applied its last Desired yet."""
        if node.desired_heard != node.number:
            return True
        sent = self._sent.get(node.node, {})
        return any(worker.phase == READY and worker.job in sent and worker.view < sent[worker.job].placement.view for worker in node.workers.values())

    def due(self, now: float) -> list[Tell]:
        """Desired messages that changed since the last call."""
        if self._registry.records.devices.digest != self._devices.digest:
            self._devices = self._registry.records.devices
            self._sent_devices = {name: sent for name, sent in self._sent_devices.items() if (node := self._registry.get(name)) and node.online}
            self._stale |= self._sent_devices.keys()
        stale, self._stale = sorted(self._stale), set()
        tells = []
        for name in stale:
            node = self._registry.get(name)
            if node is not None and not node.held and (tell := self.tell(now, node)) is not None:
                tells.append(tell)
        return tells

    def tell(self, now: float, node: Node) -> Tell | None:
        """The node's Desired if it is due now; otherwise None."""
        if not node.online:
            return None
        untouched = self.untouched(node)
        for name in filter(self._book.get, untouched):
            self._ahead.setdefault(name, set()).add(node.node)
        jobs = [self._book[name].job for name in self._wanted.get(node.node, ()) if name not in untouched]
        release = node.leaving and not jobs and not untouched
        paused = self._kept(node)
        stored = self._to_store(node.node, (name for name in paused if name not in untouched))
        excerpts = {job.id: self._excerpts(job).of(node.node) for job in jobs}
        devices = self._devices if untouched or any(job.serves for job in jobs) else None
        views = tuple((job.id, excerpts[job.id].placement.view, deployment_of(job, node.node), self._key_of(job, node.node)) for job in jobs)
        content = views, release, untouched, paused, tuple(table.seal for table in stored), devices.digest if devices else ""
        if content == node.told and node.node not in self._renew and (not self.lags(node) or now - node.told_at < self._rules.resend_s):
            return None
        sent = self._sent.pop(node.node, {})
        confirmed = sent if node.told is not None and node.desired_heard == node.number else {}
        known = self._sent_devices.pop(node.node, None)
        if devices is not None:
            self._sent_devices[node.node], devices = devices, devices.since(known if confirmed else None)
        if excerpts:
            self._sent[node.node] = excerpts
        if content != node.told or node.node in self._renew:
            self._number += 1
            node.number, node.unsent = self._number, None
        self._renew.discard(node.node)
        node.told, node.told_at = content, now
        tables = tuple(self._job(now, job, node.node, confirmed.get(job.id)) for job in jobs)
        self._files.pop(node.node, None)
        if digests := {file.digest for table in tables for file in table.all_files}:
            self._files[node.node] = FileGrant(digests, unsealed={file.digest for table in tables if table.grant is None for file in table.all_files})
        there = {each.seal for each in self._held.get(node.node, {}).values()}
        desired = Desired(node.number, self._nonce, tables, release, untouched, paused, node.removed, devices)
        desired = replace(desired, held=tuple(table for table in stored if table.seal not in there), ended=self._ends(node))
        return Tell(node.node, node.profile.site, desired)

    def _job(self, now: float, job: Job, node: str, base: Excerpt | None) -> DesiredJob:
        """base: the table of the job that the node is known to have."""
        tables = self._excerpts(job)
        excerpt, history, root = tables.of(node), self._book[job.id].history, job.seat(job.root)
        told = DesiredJob(
            job=job.id,
            spec=job.told_spec,
            placement=excerpt.placement,
            floor=min(job.tops.get(node, 0) + 1, LARGEST),
            stale=job.stale.get(node, 0),
            history_seen=history.seen if root is not None and root.node == node else history.newest,
            age_s=job.age_s(now),
            inputs=self.keys.told_inputs(job),
            submitted_at=job.submitted_at,
            light=job.is_light(node, [peer.role for peer in tables.own(node)]),
            payload_bytes=self._lengths[job.id],
            user=job.user,
            files=job.files,
            deployment=deployment_of(job, node),
            memory_bytes=job.memory_on(node),
        )
        if job.sealed:
            grant = self.keys.grant(job, node, self._challenge(job, node))
            if job.serves or not excerpt.digest:
                excerpt.digest = digest_of(terms_of(told))
            told = replace(told, grant=self.keys.signed(told, excerpt.digest, node, grant))
        if job.serves:  # a deployment that may change under one view
            return replace(told, seal=self.seal.of(told))
        excerpt.seal = excerpt.seal or self.seal.of(told)
        if len(excerpt.placement.tasks) > self._rules.inline_rows:
            own = header(excerpt.placement, tables.own(node))
            told = replace(told, placement=own, delta=excerpt.delta_from(base), base=base.seal if base is not None else "")
        return replace(told, seal=excerpt.seal)

    def _key_of(self, job: Job, node: str) -> tuple[int, str, str] | None:
        epoch = self.keys.of(job)
        return None if epoch is None else (epoch.number, epoch.cipher, self._challenge(job, node))

    def _challenge(self, job: Job, name: str) -> str:
        node = self._registry.get(name)
        return node.workers[job.id].challenge if node is not None and job.id in node.workers else ""

    def _released(self, job: Job, name: str) -> bool:
        """Whether a leaving node needs no worker of the job, because it has only tasks that wait for it."""
        node = self._registry.get(name)
        if node is None or not node.leaving:
            return False
        return not any(
            (seat.node == name and (seat.movable or seat.incarnation)) or (seat.fetch == name and not seat.fetched)
            for seat in job.seating.naming(name)
        )
