"""All nodes of the fleet, and the events that change their state. Pure."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.states import OFFLINE, ONLINE, UNKNOWN
from fog_common.wire.control.messages import Announce, Heartbeat, Presence, Profile
from fog_common.wire.versions import mismatch
from fog_coordinator.state.credentials import Credentials
from fog_coordinator.state.effects import Row
from fog_coordinator.state.nodes.node import REVOKED, STOPPED, Node, decode_node
from fog_coordinator.state.nodes.operator_records import Records
from fog_coordinator.state.nodes.plausibility import plausible

MOST_NONCES: Final = 8


class Registry:
    """Nodes by id. silent_s: seconds of silence after which a node counts as offline. slow_silent_s: the same after a slow heartbeat."""

    def __init__(
        self,
        silent_s: float,
        rows: list[bytes] | None = None,
        records: Records | None = None,
        credentials: Credentials = Credentials(),
        keys: Mapping[str, bytes] = {},
        slow_silent_s: float = 0.0,
    ) -> None:
        self.silent_s, self._slow_silent_s = silent_s, max(silent_s, slow_silent_s)
        self._credentials = credentials
        self.seals = credentials.seals
        """Whether new jobs are sealed, so that their nodes need certificates."""
        self.listening_since = 0.0
        """Time of the last connection to the broker."""
        self.records = records or Records()
        self.keys = dict(keys)
        """Node -> the public key that was enrolled last. It stays when the node is removed, so that older keys never count again."""
        self._nodes: dict[str, Node] = {}
        for body in rows or []:
            row = decode_node(body)
            node = Node(row.node, row.profile, drain=row.drain, totals=row.totals, spoke_at=row.spoke_at, kept_at=row.spoke_at, removed=row.removed)
            self._nodes[row.node], node.kept = node, dict(row.totals.sums())
            node.metered = row.metered
            self._judge(node, row.profile)
        self._by_silence: dict[bool, OrderedDict[str, Node]] = {False: OrderedDict(self._nodes), True: OrderedDict()}
        """Node.slow -> those nodes that are not offline, the one that was heard longest ago first."""
        self._by_name: list[Node] | None = None
        self._unkept: OrderedDict[str, Node] = OrderedDict()
        for node in self._nodes.values():
            if node.node in self.records.revoked:
                self.shut_out(node.spoke_at, node)

    def __iter__(self) -> Iterator[Node]:
        """In order of their names."""
        if self._by_name is None:
            self._by_name = self.besides(())
        return iter(self._by_name)

    def besides(self, names: Iterable[str]) -> list[Node]:
        """All other nodes, in order of their names."""
        return [self._nodes[name] for name in sorted(self._nodes.keys() - names)]

    def __len__(self) -> int:
        return len(self._nodes)

    def get(self, name: str) -> Node | None:
        return self._nodes.get(name)

    @property
    def changed_count(self) -> int:
        """Number of rows that `changed_rows` can return."""
        return len(self._unkept)

    def changed_rows(self, most: int) -> list[Row]:
        """Rows of at most so many nodes that have spoken since they were returned here, those that have waited longest."""
        return [self._unkept.popitem(last=False)[1].row() for _ in range(min(most, len(self._unkept)))]

    def begin(self, now: float) -> None:
        """The coordinator can hear from now on: the silence of every node begins now."""
        self.listening_since = now
        for node in self._nodes.values():
            node.heard_at = max(node.heard_at, now)
            if node.state == UNKNOWN and not node.since:
                node.since = now

    def presence(self, now: float, presence: Presence) -> Node | None:
        """The node if its state changed; None otherwise. A stale will (of another connection) is ignored."""
        node = self._nodes.get(presence.node)
        if node is None:
            return None
        if presence.online:
            if presence.nonce != node.nonce:
                self._new_connection(now, node, presence.nonce)
                return node
            was_online = node.online
            self._online(now, node)
            return None if was_online else node
        if (node.nonce and presence.nonce != node.nonce) or node.state == OFFLINE:
            return None
        self._offline(now, node, STOPPED if presence.stopped else "its connection ended", now)
        node.nonce = ""  # only a new announcement makes it current again
        return node

    def announce(self, now: float, announce: Announce) -> tuple[Node, bool]:
        """Take over an announcement; returns (the node, whether its row changed)."""
        node, before = self._nodes.get(announce.node), None
        if node is None:
            node = self._nodes[announce.node] = Node(announce.node, announce.profile)
            self._by_name = None
        else:
            before = node.profile
        if node.nonce != announce.nonce:
            self._new_connection(now, node, announce.nonce)
        node.announced = (announce.profile.tier, announce.profile.site)
        self._judge(node, announce.profile)
        self._online(now, node)
        node.spoke_at = now
        self._unkept[node.node] = node
        return node, node.profile != before

    def record(self, name: str, record: NodeRecord) -> Row:
        """An operator's word on a node, which may never have been seen. Returns the journal's row."""
        row = self.records.put(name, record)
        if (node := self._nodes.get(name)) is not None:
            self._judge(node, node.profile)
        return row

    def enrol(self, name: str, public_key: bytes) -> Row:
        """Only certificates of this key count for the node from now on. Returns the journal's row."""
        self.keys[name] = public_key
        if (node := self._nodes.get(name)) is not None:
            node.holder = None
            self._judge(node, node.profile)
        return Row("keys", (name,), public_key)

    def shut_out(self, now: float, node: Node) -> None:
        """The node was revoked: it is offline for good."""
        self._offline(now, node, REVOKED, now)
        node.nonce, node.workers, node.drain, node.shut = "", {}, False, REVOKED

    def remove(self, name: str) -> list[Row]:
        """Forget a node and its record; returns the rows that remove them from the journal."""
        if (node := self._nodes.pop(name, None)) is not None:
            self._by_silence[node.slow].pop(name, None)
        self._unkept.pop(name, None)
        self._by_name = None
        return [Row("nodes", (name,), None), *self.records.remove(name)]

    def _judge(self, node: Node, profile: Profile) -> None:
        """Take over a profile as far as it counts beside the node's record."""
        record = node.record = self.records.get(node.node)
        node.given_labels = self.records.labels(node.node)
        site, node.shut = node.announced[1], self.records.lack(node.node) or mismatch(profile.version, profile.oldest_peer)
        if record is not None:
            profile = replace(profile, tier=record.tier, site=record.site)
            if site not in ("", record.site) and not node.shut:
                where = f"its agent is at site {site}, but its record has site {record.site}, so it receives nothing"
                node.shut = f"{where}: correct the wrong one (agent.yaml, `fogctl node set`)"
        if node.holder is None or profile.certificate != node.profile.certificate:
            holder = self._credentials.holder(profile.certificate, node.node, "node")
            node.holder = holder if holder is not None and self.keys.get(node.node) in (None, holder.public_key) else None
        node.profile = plausible(profile)

    def heartbeat(self, now: float, beat: Heartbeat) -> Node | None:
        """The node with the facts of the heartbeat; None if it must announce itself first, or a newer heartbeat came before."""
        if not self.known(beat):
            return None
        node = self._nodes[beat.node]
        if beat.uptime_s < node.uptime_s and not node.held:
            return None
        if node.slow != (beat.slow is True):
            self._by_silence[node.slow].pop(node.node, None)
            node.slow = not node.slow
        self._online(now, node)
        node.held, node.link = False, beat.link or None
        if node.link is not None:
            node.outages.on_report(now, node.link, self.listening_since)
        node.uptime_s = beat.uptime_s
        node.clock_offset_s = None if beat.clock is UNSET else beat.clock - now
        node.reported_at = node.spoke_at = now
        self._unkept[node.node] = node
        node.desired_heard = beat.desired
        node.goodbye = beat.draining
        node.gauges, node.counters = beat.gauges, beat.counters
        node.totals.update(beat.nonce, {"carbon_g": beat.gauges.get("carbon_g", 0.0), **beat.counters})
        return node

    def alive(self, now: float, name: str) -> bool:
        """Record a heartbeat that reports nothing. False if the node's state is not known, so that it must announce itself."""
        node = self._nodes.get(name)
        if node is None or node.held:
            return False
        self._online(now, node)
        node.spoke_at = now
        return True

    def known(self, beat: Heartbeat) -> bool:
        """Whether the heartbeat comes from the connection that announced itself last."""
        node = self._nodes.get(beat.node)
        return node is not None and bool(node.nonce) and node.nonce == beat.nonce

    def silent_at(self, node: Node) -> float:
        """Time after which the node counts as offline if nothing more is heard of it."""
        return node.heard_at + self._silence_s(node)

    def _silence_s(self, node: Node) -> float:
        return self._slow_silent_s if node.slow else self.silent_s

    def silent(self, now: float) -> list[Node]:
        """Declare nodes offline that are silent for too long, and return them."""
        gone = [node for nodes in self._by_silence.values() for node in takewhile(lambda node: now > self.silent_at(node), nodes.values())]
        for node in gone:
            why = f"no heartbeat for {self._silence_s(node):.0f} s" if node.state == ONLINE else "not seen since the coordinator started"
            self._offline(now, node, why, node.heard_at)
        return sorted(gone, key=lambda node: node.node)

    def _new_connection(self, now: float, node: Node, nonce: str) -> None:
        if nonce in node.nonces[:-1]:
            node.doubled_at = now
        node.nonces = (*(other for other in node.nonces if other != nonce), nonce)[-MOST_NONCES:]
        node.goodbye = False
        node.nonce = nonce
        node.held = True
        node.uptime_s = 0.0
        node.told = None

    def _online(self, now: float, node: Node) -> None:
        node.heard_at = now
        self._by_silence[node.slow][node.node] = node
        self._by_silence[node.slow].move_to_end(node.node)
        if node.state != ONLINE:
            node.state, node.since, node.why = ONLINE, now, ""
            if node.held:
                node.told = None

    def _offline(self, now: float, node: Node, why: str, gone_at: float) -> None:
        if node.link is not None:
            node.outages.on_offline(node.link, node.workers.values())
        node.state, node.since, node.why, node.gone_at = OFFLINE, now, why, gone_at
        self._by_silence[node.slow].pop(node.node, None)
        node.told = None
        node.held = True
        node.goodbye = False
