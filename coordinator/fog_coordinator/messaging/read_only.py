"""Handles the broker's messages while the coordinator's database, the journal, cannot be written (ADR 56).

This replaces the normal Exchange, which passes messages to the core (the coordinator's state and logic) and collects
effects. The core is freshly built from the journal and decides nothing, so it shows nothing that a restart would lose.
To the nodes the coordinator looks down: they keep their round records and results, and send them again later. The
coordinator listens to them only so that operators can see which are online. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable

from fog_common.bus.base import BusEvent, Connected, Disconnected
from fog_common.transfer.blobs import LargeBlobSpace
from fog_common.wire import topics
from fog_common.wire.clocks import earliest
from fog_common.wire.control.logs import LogQuery
from fog_common.wire.control.messages import (
    Announce,
    ControlMessage,
    Goodbye,
    Heartbeat,
    HeartbeatDelta,
    Identify,
    Presence,
)
from fog_common.wire.data.data_stats import StatsQuery
from fog_common.wire.data.recordings import RecordingQuery
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest
from fog_common.wire.serving.alarms import AlarmReport
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Effect, Exchange
from fog_coordinator.state.effects import ChangeUsers, SendReply, SendToBroker, SendToNode, ShareResult
from fog_coordinator.state.nodes.unknown_nodes import UnknownNodes


class ReadOnlyExchange(Exchange):
    """Answers requests that only read and follows which nodes are online, and drops every other effect."""

    def __init__(
        self,
        fleet: str,
        core: Core,
        incarnation: int,
        publish: Callable[[str, bytes], None],
        space: LargeBlobSpace | None = None,
    ) -> None:
        """Take the same arguments as `Exchange`."""
        super().__init__(fleet, core, incarnation, publish, space)
        core.broker_users.only_blocks = core.revocations.unstored
        self._unknown_nodes = UnknownNodes(core.rules.resend_s)
        self._next_sweep_at: float | None = None
        """When to look for silent nodes next. It is None while the broker is unreachable, when silence means nothing.
        """

    def take_effects(self) -> list[Effect]:
        return [effect for effect in super().take_effects() if _is_read_only_effect(effect)]

    def next_timer(self) -> float | None:
        return earliest((self._next_sweep_at, self._core.broker_users.next_timer()))

    def on_timer(self, now: float) -> None:
        self._link_proof.check(now)
        self._core.broker_users.on_timer(now)
        if self._next_sweep_at is not None and now >= self._next_sweep_at:
            self._next_sweep_at = now + self._core.rules.sweep_s
            if self._core.alarms.states.is_connected:
                self._core.node_table.expire_silent_nodes(now)
            self._core.alarms.conditions = self._core.alarms.states.update_watches(now)

    def on_bus(self, now: float, event: BusEvent) -> None:
        super().on_bus(now, event)
        if isinstance(event, Connected):
            self._next_sweep_at = now
            for node in self._core.node_table:
                if not node.revoked:
                    self._request_announcement(now, node.node)
        elif isinstance(event, Disconnected):
            self._next_sweep_at = None

    def _on_result_frame(self, now: float, route: topics.Route, payload: bytes) -> None:
        """Ignore the frame, so that the node keeps its result."""

    def _dispatch_node_message(self, now: float, route: topics.Route, message: ControlMessage) -> None:
        node_table = self._core.node_table
        match message:
            case Presence():
                node_table.on_presence(now, message)
            case Announce():
                node_table.on_announce(now, message)
            case Heartbeat():
                if node := node_table.on_heartbeat(now, message):
                    node.workers = {worker.job: worker for worker in message.workers}
                elif not node_table.is_current_connection(message):
                    self._request_announcement(now, message.node, message.site)
            case HeartbeatDelta():  # a heartbeat relative to the last full one
                # Empty `data` only says "alive". Changes are not applied here, so the node must report in full.
                if not node_table.mark_alive(now, route.sender) or message.data:
                    self._request_announcement(now, route.sender, message.site)
            case AlarmReport():  # without a receipt, the node keeps its episodes
                if node := node_table.get(message.node):
                    self._core.alarms.states.on_report(now, node, message)
            case Goodbye():
                pass  # the node's next heartbeat also says that it is leaving
            case EnrolRequest():
                # A new node asks to join, and is refused. Its later note that it has its certificate needs no answer.
                if not message.certificate_stored:
                    answer = EnrolAnswer(message.public_key, "cannot_store")
                    self._effects.append(SendToNode(route.sender, message.site, answer, topics.ENROL))
            case _:
                super()._dispatch_node_message(now, route, message)

    def _request_announcement(self, now: float, name: str, site: str = "") -> None:
        """Ask a node to announce itself, at each site where it may be."""
        self._effects += [
            SendToNode(name, candidate_site, Identify())
            for candidate_site in self._unknown_nodes.sites_to_ask(now, name, self._core.node_table, site)
        ]


def _is_read_only_effect(effect: Effect) -> bool:
    """Whether the effect is a reply, a question to a node, an offer of a result, or a block at the broker."""
    if not isinstance(effect, SendToNode):
        return isinstance(effect, SendReply | ShareResult | SendToBroker | ChangeUsers)
    if isinstance(effect.message, RecordingQuery):
        return effect.message.order.action == "list"
    return isinstance(effect.message, Identify | LogQuery | StatsQuery | EnrolAnswer)
