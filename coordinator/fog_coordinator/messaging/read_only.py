"""The exchange of a coordinator whose journal takes nothing (ADR 56). Pure.

Its core is fresh from the journal and decides nothing, so it shows nothing that a restart would lose. To the nodes the coordinator is as good
as down: they keep their rounds and results, and repeat them later. It only listens to them, so that people see which are online.
"""

from __future__ import annotations

from collections.abc import Callable

from fog_common.bus.base import BusEvent, Connected, Disconnected
from fog_common.transfer.blobs import Space
from fog_common.wire import topics
from fog_common.wire.control.logs import LogQuery
from fog_common.wire.control.messages import Announce, Control, Goodbye, Heartbeat, HeartbeatDelta, Identify, Presence
from fog_common.wire.data.data_stats import StatsQuery
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRequest
from fog_coordinator.core import Core
from fog_coordinator.messaging.exchange import Effect, Exchange
from fog_coordinator.state.effects import Answer, ShareResult, Tell
from fog_coordinator.state.nodes.unknown_nodes import Strangers


class ReadOnlyExchange(Exchange):
    """Answers requests that only read and follows which nodes are online, and drops every other effect."""

    def __init__(self, fleet: str, core: Core, boots: int, publish: Callable[[str, bytes], None], space: Space | None = None) -> None:
        super().__init__(fleet, core, boots, publish, space)
        self._strangers = Strangers(core.rules.resend_s)
        self._sweep_at: float | None = None
        """None while the bus is down, when silence does not count."""

    def take(self) -> list[Effect]:
        return [effect for effect in super().take() if _promises_nothing(effect)]

    def next_timer(self) -> float | None:
        return self._sweep_at

    def on_timer(self, now: float) -> None:
        if self._sweep_at is not None and now >= self._sweep_at:
            self._sweep_at = now + self._core.rules.sweep_s
            self._core.registry.silent(now)

    def on_bus(self, now: float, event: BusEvent) -> None:
        super().on_bus(now, event)
        if isinstance(event, Connected):
            self._sweep_at = now
            self._core.broker_users.on_disconnected()
            for node in self._core.registry:
                if not node.revoked:
                    self._identify(now, node.node)
        elif isinstance(event, Disconnected):
            self._sweep_at = None

    def _letter(self, now: float, route: topics.Route, payload: bytes) -> None:
        """A result stays with its node."""

    def _hear(self, now: float, route: topics.Route, message: Control) -> None:
        registry = self._core.registry
        match message:
            case Presence() if route.plane == "node":
                registry.presence(now, message)
            case Announce() if route.kind == topics.CONTROL:
                registry.announce(now, message)
            case Heartbeat() if route.kind == topics.CONTROL:
                if (node := registry.heartbeat(now, message)) is not None:
                    node.workers = {worker.job: worker for worker in message.workers}
                elif not registry.known(message):
                    self._identify(now, message.node, message.site)
            case HeartbeatDelta() if route.kind == topics.CONTROL:
                if not registry.alive(now, route.sender) or message.data:
                    self._identify(now, route.sender, message.site)
            case Goodbye() if route.kind == topics.CONTROL:
                pass  # the next heartbeat says it too
            case EnrolRequest() if route.kind == topics.ENROL:
                if not message.stored:
                    self._out.append(Tell(route.sender, message.site, EnrolAnswer(message.public_key, "cannot_store"), topics.ENROL))
            case _:
                super()._hear(now, route, message)

    def _identify(self, now: float, name: str, site: str = "") -> None:
        self._out += [Tell(name, place, Identify()) for place in self._strangers.ask(now, name, self._core.registry, site)]


def _promises_nothing(effect: Effect) -> bool:
    return isinstance(effect, Answer | ShareResult) or (
        isinstance(effect, Tell) and isinstance(effect.message, Identify | LogQuery | StatsQuery | EnrolAnswer)
    )
