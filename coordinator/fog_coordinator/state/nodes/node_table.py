"""All nodes that the coordinator knows, and the events that change their state.

An agent's *announcement* carries the node's profile (its hardware, software, tier and site), and a nonce that
identifies its connection. An operator's *record* of a node overrides its tier and site. *Presence* messages say that a
connection has begun or ended, and *heartbeats* report on the node's workers.

This module does no I/O. Changes are returned as rows for the journal. Clearing a node's `last_desired_content` makes
the coordinator tell it again what it should run.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from itertools import takewhile
from math import inf
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.states import OFFLINE, ONLINE, UNKNOWN
from fog_common.wire.control.messages import Announce, Heartbeat, Presence, Profile
from fog_common.wire.protocol import PROTOCOL
from fog_coordinator.planning.planner import PlanningResult
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import JournalRow
from fog_coordinator.state.nodes.node import REVOKED, STOPPED, Node, NodeRow
from fog_coordinator.state.nodes.operator_records import OperatorRecords
from fog_coordinator.state.nodes.plausibility import clamp_to_plausible
from fog_coordinator.state.timeouts import Rules

MAX_NONCES: Final = 8
LATE_SHARE: Final = 0.6
LATE_MEMORY_S: Final = 3600.0
"""A node that was silent for `LATE_SHARE` of the shortest timeout, and yet alive, is not steady for this long."""


class NodeTable:
    """The nodes by id.

    A node counts as offline after `offline_after_s` of silence, or after `slow_offline_after_s` if it has announced
    slow heartbeats. While it trains on a steady link, `max_stall_s` is enough, because rounds stand still meanwhile.
    """

    def __init__(
        self,
        rules: Rules,
        rows: Iterable[NodeRow],
        records: OperatorRecords,
        credentials: Credentials,
        keys: dict[str, bytes],
    ) -> None:
        """Load the nodes from the journal's `rows`. `keys` are their enrolled public keys."""
        self.offline_after_s = offline_after_s = rules.offline_after_s
        self._slow_offline_after_s = rules.slow_offline_after_s
        self.min_offline_after_s = min(offline_after_s, rules.max_stall_s)
        self._credentials = credentials
        self.seals_jobs = credentials.seals_jobs
        """Whether new jobs are encrypted end to end, so that their nodes need certificates."""
        self.search: Callable[[str, object, Callable[[], PlanningResult]], PlanningResult] = lambda _, __, find: find()
        """Runs a job's search for a plan over these nodes. The shell's is a `SearchThread`, and may raise StillPlanning."""
        self.planning_turn: Callable[[str], AbstractContextManager[object]] = nullcontext
        """Encloses the rest of a job's planning. See `SearchThread.turn`."""
        self.listening_since = 0.0
        """The time at which the coordinator last connected to the broker, or could hear it again."""
        self.records = records
        self.public_keys = keys
        """The public key that was enrolled last for each node. It outlives the node, so that older keys never count
        again.
        """
        self.by_name: dict[str, Node] = {}
        for row in rows:
            node = Node(
                row.node,
                row.profile,
                protocol=row.protocol,
                drain=row.drain,
                totals=row.totals,
                last_message_at=row.last_message_at,
                persisted_message_at=row.last_message_at,
                removed_jobs=row.removed_jobs,
                max_silence_s=offline_after_s,
                persisted_totals=dict(row.totals.sums()),
                metered=row.metered,
            )
            self.by_name[row.node] = node
            self._apply_profile(node, row.profile)
        self._by_last_seen = defaultdict(OrderedDict, {offline_after_s: OrderedDict(self.by_name)})
        """The nodes that are not offline, in one queue per value of `max_silence_s`, the longest silent first."""
        self._in_order: list[Node] | None = None
        self._outdated: set[str] = set()
        self._dirty_nodes: OrderedDict[str, Node] = OrderedDict()
        for node in self.by_name.values():
            if node.node in self.records.revoked:
                self.mark_revoked(node.last_message_at, node)

    def __iter__(self) -> Iterator[Node]:
        """Iterate over the nodes in order of name."""
        if self._in_order is None:
            self._in_order = self.all_except(())
        return iter(self._in_order)

    def all_except(self, names: Iterable[str]) -> list[Node]:
        """Return all other nodes, in order of name."""
        return [self.by_name[name] for name in sorted(self.by_name.keys() - names)]

    def __len__(self) -> int:
        return len(self.by_name)

    def get(self, name: str) -> Node | None:
        return self.by_name.get(name)

    def known(self, names: Iterable[str]) -> list[Node]:
        """Return the nodes of those names that the table has, in the order given."""
        return [self.by_name[name] for name in names if name in self.by_name]

    @property
    def needing_upgrade(self) -> list[str]:
        """The names of the connected nodes with another protocol, in order."""
        return sorted(node.node for node in self.known(self._outdated) if node.needs_upgrade)

    @property
    def changed_count(self) -> int:
        """The number of rows that `take_changed_rows` can return."""
        return len(self._dirty_nodes)

    def take_changed_rows(self, max_rows: int) -> list[JournalRow]:
        """Return the rows of up to `max_rows` nodes that have reported since they were last returned, oldest first."""
        return [self._dirty_nodes.popitem(last=False)[1].row() for _ in range(min(max_rows, len(self._dirty_nodes)))]

    def start_listening(self, now: float) -> None:
        """Count every node's silence from now on, because the coordinator could not receive messages before."""
        self.listening_since = now
        for node in self.by_name.values():
            if node.state != OFFLINE:  # it may have to reconnect too, so it does not count as steady
                self._restart_timeout(max(node.silent_since, now), node)
            if node.state == UNKNOWN and not node.since:
                node.since = now

    def on_presence(self, now: float, presence: Presence) -> Node | None:
        """Return the node if the message changes its state. An MQTT last will of another connection is ignored."""
        node = self.by_name.get(presence.node)
        if node is None:
            return None
        if presence.online:
            if presence.nonce != node.nonce:
                self._on_new_connection(now, node, presence.nonce)
                return node
            old_state = node.state
            self._set_online(now, node)
            return None if node.state == old_state else node
        if (node.nonce and presence.nonce != node.nonce) or node.state == OFFLINE:
            return None
        self._set_offline(now, node, STOPPED if presence.stopped else "its connection ended", now)
        node.nonce = ""  # only a new announcement makes it current again
        return node

    def on_announce(self, now: float, announce: Announce) -> tuple[Node, bool]:
        """Apply an announcement, and return the node and whether its profile has changed."""
        node = self.by_name.get(announce.node)
        old_profile = None
        if node is None:
            node = self.by_name[announce.node] = Node(announce.node, announce.profile)
            self._in_order = None
        else:
            old_profile = node.profile
        if node.nonce != announce.nonce:
            self._on_new_connection(now, node, announce.nonce)
        node.protocol = announce.protocol
        if node.protocol != PROTOCOL:
            node.workers, node.awaits_heartbeat = {}, True
            self._outdated.add(node.node)
        node.announced_location = (announce.profile.tier, announce.profile.site)
        self._apply_profile(node, announce.profile)
        self._set_online(now, node)
        node.last_message_at = now
        self._dirty_nodes[node.node] = node
        return node, node.profile != old_profile

    def set_record(self, name: str, record: NodeRecord) -> JournalRow:
        """Set an operator's record of a node, which need not have been seen yet, and return the journal row."""
        row = self.records.put(name, record)
        if (node := self.by_name.get(name)) is not None:
            self._apply_profile(node, node.profile)
        return row

    def enrol(self, name: str, public_key: bytes) -> JournalRow:
        """Accept only certificates for this key from the node from now on, and return the journal row."""
        self.public_keys[name] = public_key
        if (node := self.by_name.get(name)) is not None:
            node.certificate_holder = None
            self._apply_profile(node, node.profile)
        return JournalRow("keys", (name,), public_key)

    def mark_revoked(self, now: float, node: Node) -> None:
        """Mark a revoked node as offline for good."""
        self._set_offline(now, node, REVOKED, now)
        node.nonce = ""
        node.workers = {}
        node.drain = False
        node.exclusion_reason = REVOKED

    def remove(self, name: str) -> list[JournalRow]:
        """Forget a node and its record, and return the rows that remove them from the journal."""
        if (node := self.by_name.pop(name, None)) is not None:
            self._by_last_seen[node.max_silence_s].pop(name, None)
        self._dirty_nodes.pop(name, None)
        self._in_order = None
        return [JournalRow("nodes", (name,), None), *self.records.remove(name)]

    def _apply_profile(self, node: Node, profile: Profile) -> None:
        """Set the node's profile, overridden by its record, and check its site and certificate."""
        record = node.record = self.records.get(node.node)
        node.operator_labels = self.records.labels(node.node)
        _, site = node.announced_location
        node.exclusion_reason = self.records.exclusion_reason(node.node)
        if record is not None:
            profile = replace(profile, tier=record.tier, site=record.site)
            if site not in ("", record.site) and not node.exclusion_reason:
                site_problem = (
                    f"its agent is at site {site}, but its record has site {record.site}, so it receives nothing"
                )
                node.exclusion_reason = f"{site_problem}: correct the wrong one (agent.yaml, `fogctl node set`)"
        # The holder is the verified identity in the node's certificate, with its public key.
        if node.certificate_holder is None or profile.certificate != node.profile.certificate:
            certificate_holder = self._credentials.verify_certificate(profile.certificate, node.node, "node")
            enrolled_key = self.public_keys.get(node.node)
            is_enrolled = certificate_holder is not None and enrolled_key in (None, certificate_holder.public_key)
            node.certificate_holder = certificate_holder if is_enrolled else None
        node.profile = clamp_to_plausible(profile)

    def on_heartbeat(self, now: float, heartbeat: Heartbeat) -> Node | None:
        """Apply a heartbeat and return the node.

        Return None if it is outdated or the node must announce itself first.
        """
        if not self.is_current_connection(heartbeat):
            return None
        node = self.by_name[heartbeat.node]
        if heartbeat.uptime_s < node.uptime_s and not node.awaits_heartbeat:
            return None
        silence_s = now - max(node.last_message_at, self.listening_since)
        if node.uptime_s and not node.slow_heartbeats and silence_s > LATE_SHARE * self.min_offline_after_s:
            node.late_until = now + LATE_MEMORY_S
        node.link = heartbeat.link or None
        if node.link is not None:
            node.outages.on_report(now, node.link, self.listening_since)
        node.slow_heartbeats = heartbeat.slow_interval is True
        is_training = any(task.serving is None for worker in heartbeat.workers for task in worker.tasks)
        self._set_online(now, node, is_steady=is_training and not node.may_fall_silent(now))
        node.awaits_heartbeat = False
        node.uptime_s = heartbeat.uptime_s
        node.clock_offset_s = None if heartbeat.clock is UNSET else heartbeat.clock - now
        node.last_heartbeat_at = node.last_message_at = now
        self._dirty_nodes[node.node] = node
        node.confirmed_desired_number = heartbeat.desired_number
        node.said_goodbye = heartbeat.draining  # the agent wants to leave
        node.gauges = heartbeat.gauges
        node.counters = heartbeat.counters
        # `totals` adds up the counters across restarts of the agent, including the grams of carbon emitted.
        node.totals.update(heartbeat.nonce, {"carbon_g": heartbeat.gauges.get("carbon_g", 0.0), **heartbeat.counters})
        return node

    def mark_alive(self, now: float, name: str) -> bool:
        """Record a heartbeat that has no news.

        Return False if the node's state is unknown, so that it must announce itself.
        """
        node = self.by_name.get(name)
        if node is None or node.awaits_heartbeat:
            return False
        self._set_online(now, node)
        node.last_message_at = now
        return True

    def on_unread_message(self, now: float, node: Node) -> None:
        """Record that a node with another protocol is alive."""
        self._set_online(now, node)
        node.last_message_at = now

    def postpone_expiry(self, now: float, name: str) -> None:
        """Count a node's silence from now on, because it has sent a message and only waits to be asked for more."""
        node = self.by_name.get(name)
        if node is not None and node.state != OFFLINE:
            self._restart_timeout(now, node)

    def is_current_connection(self, heartbeat: Heartbeat) -> bool:
        """Whether the heartbeat comes from the connection that announced itself last."""
        node = self.by_name.get(heartbeat.node)
        return node is not None and bool(node.nonce) and node.nonce == heartbeat.nonce

    def offline_deadline(self, node: Node) -> float:
        """Return the time after which the node counts as offline if it stays silent."""
        return node.silent_since + node.max_silence_s

    def next_overdue_at(self, lead_s: float) -> float:
        """Return when the first node is past half its timeout and within `lead_s` of its end, or infinity."""
        longest_silent = (next(iter(nodes.values())) for nodes in self._by_last_seen.values() if nodes)
        return min(
            (self.offline_deadline(node) - min(lead_s, node.max_silence_s / 2) for node in longest_silent), default=inf
        )

    def _restart_timeout(self, now: float, node: Node, is_steady: bool = False) -> None:
        self._by_last_seen[node.max_silence_s].pop(node.node, None)
        timeout_s = self.min_offline_after_s if is_steady else self.offline_after_s
        node.max_silence_s = self._slow_offline_after_s if node.slow_heartbeats else timeout_s
        self._by_last_seen[node.max_silence_s][node.node] = node
        node.silent_since = now

    def expire_silent_nodes(self, now: float) -> list[Node]:
        """Mark the nodes that have been silent for too long as offline, and return them."""
        expired = [
            node
            for nodes in self._by_last_seen.values()
            for node in takewhile(lambda node: now > self.offline_deadline(node), nodes.values())
        ]
        if any(node.max_silence_s < self.offline_after_s for node in expired):
            expired = self._without_cut_sites(now, expired)
        for node in expired:
            if node.shown_state == ONLINE:
                reason = f"no heartbeat for {node.max_silence_s:.0f} s"
            else:
                reason = "not seen since the coordinator started"
            self._set_offline(now, node, reason, node.silent_since)
        return sorted(expired, key=lambda node: node.node)

    def _without_cut_sites(self, now: float, expired: list[Node]) -> list[Node]:
        """Spare the nodes of a site that has fallen silent as a whole until the usual timeout, since its link may heal."""
        online = [node for nodes in self._by_last_seen.values() for node in nodes.values()]
        silent_s = LATE_SHARE * self.min_offline_after_s
        heard_sites = {node.profile.site for node in online if now - node.silent_since < silent_s}
        sizes = Counter(node.profile.site for node in online)
        cut_sites = {site for site, size in sizes.items() if size > 1} - heard_sites
        return [
            node
            for node in expired
            if node.profile.site not in cut_sites or now > node.silent_since + self.offline_after_s
        ]

    def _on_new_connection(self, now: float, node: Node, nonce: str) -> None:
        # An earlier connection can replace a newer one only if two machines use this node id.
        if nonce in node.nonces[:-1]:
            node.duplicate_id_at = now
        node.nonces = (*(other for other in node.nonces if other != nonce), nonce)[-MAX_NONCES:]
        node.said_goodbye = False
        node.nonce = nonce
        node.awaits_heartbeat = True
        node.uptime_s = 0.0
        node.last_desired_content = None

    def _set_online(self, now: float, node: Node, is_steady: bool | None = None) -> None:
        """Restart the node's timeout. Only a heartbeat says whether it trains steadily; other messages keep that."""
        state = ONLINE
        if node.protocol != PROTOCOL:
            state, node.slow_heartbeats = UNKNOWN, True  # its heartbeats are not read, and they may be rare
        was_steady = not node.awaits_heartbeat and node.max_silence_s < self.offline_after_s
        self._restart_timeout(now, node, was_steady if is_steady is None else is_steady)
        if node.state != state:
            node.state = state
            node.since = now
            node.reason = ""
            if node.awaits_heartbeat:
                node.last_desired_content = None

    def _set_offline(self, now: float, node: Node, reason: str, gone_at: float) -> None:
        if node.link is not None:
            node.outages.on_offline(node.link, node.workers.values())
        node.state = OFFLINE
        node.since = now
        node.reason = reason
        node.gone_at = gone_at
        self._by_last_seen[node.max_silence_s].pop(node.node, None)
        node.last_desired_content = None
        node.awaits_heartbeat = True
        node.said_goodbye = False
