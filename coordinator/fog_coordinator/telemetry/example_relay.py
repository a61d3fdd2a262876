"""Relays operators' orders for examples, labels and events to the nodes and back, and audits them. It does no I/O.

The coordinator never blocks, so the client polls. Its first request sends the order to the node, and a repetition
collects the answer once it has arrived. Both are encrypted, so the audit log can hold only names and counts.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec import Struct

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.data.examples import ExampleAction, ExampleAnswer, ExampleOrder, ExampleQuery, RelayedExamples
from fog_coordinator.security.audit import AuditTrail
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, SendToNode
from fog_coordinator.state.nodes.node import Node

MAX_OPEN_ORDERS: Final = 256
"""Beyond this number, the user with the most orders loses the least recently polled one."""
KEEP_S: Final = 60.0
"""An order and its answer are kept this long, so that a client that has missed the reply gets it again."""
ORDERS_PER_S: Final = 8.0
"""The rate of one operator's orders to one node, after a burst of twice as many."""
FIRST_RESEND_S: Final = 3.0
"""The delay before an order is sent again. It doubles, so that a slow link does not fill up with repeated answers."""
OPEN_TIMEOUT_S: Final = 10.0
ANSWER_TIMEOUT_S: Final = 40.0
AUDIT_VERBS: Final[dict[ExampleAction, str]] = {
    "open": "examples.open",
    "unlabelled": "examples.list",
    "mistakes": "examples.list",
    "label": "examples.label",
    "events": "events.recent",
    "evidence": "alarms.evidence",
    "history": "machines.history",
    "erase": "alarms.erase",
}


class OpenOrder(Struct):
    order: ExampleOrder
    opened_at: float
    resend_at: float
    resend_after_s: float = FIRST_RESEND_S
    answer: ExampleAnswer | None = None

    @property
    def awaits_answer(self) -> bool:
        """Whether it was sent, and its answer has not come."""
        return self.answer is None and self.resend_at > self.opened_at


class ExampleRelay:
    """The latest order of each channel, and the earlier ones whose answers the audit log still awaits.

    Messages to nodes are queued in `effects`, for the caller to send.
    """

    def __init__(self, effects: EffectQueue, audit: AuditTrail) -> None:
        self._effects = effects
        self._audit = audit
        self._orders: dict[tuple[str, str, str, str], OpenOrder] = {}
        """By user, node, channel and ticket, in the order of the last poll."""
        self._rate_limit = RateLimit(2 * ORDERS_PER_S, ORDERS_PER_S)

    def fetch(self, now: float, user: str, node: Node, order: ExampleOrder) -> RelayedExamples:
        """Return the node's answer, the reason why none will come, or an empty reply that means "poll again"."""
        channel = (user, node.node, order.channel)
        key = (*channel, order.ticket)
        open_order = self._orders.pop(key, None)
        if open_order is None or now >= open_order.opened_at + KEEP_S:
            open_order = OpenOrder(order, opened_at=now, resend_at=now)
        self._orders = {
            other: kept
            for other, kept in self._orders.items()
            if now < kept.opened_at + KEEP_S and (other[:3] != channel or kept.awaits_answer)
        }
        self._orders[key] = open_order
        if len(self._orders) > MAX_OPEN_ORDERS:
            ((busiest_user, _),) = Counter(other[0] for other in self._orders).most_common(1)
            del self._orders[next(other for other in self._orders if other[0] == busiest_user)]
        if open_order.answer is not None:
            return RelayedExamples(open_order.answer)
        if reason := _absence(node, order, waited_s=now - open_order.opened_at):
            return RelayedExamples(absent=reason)
        if now >= open_order.resend_at and self._rate_limit.try_acquire(now, user, node.node):
            open_order.resend_at = now + open_order.resend_after_s
            open_order.resend_after_s *= 2
            self._effects.emit(SendToNode(node.node, node.profile.site, ExampleQuery(user, order)))
        return RelayedExamples()

    def on_answer(self, now: float, answer: ExampleAnswer) -> None:
        """Store and audit the first answer to an order. The caller has verified the sender."""
        for (user, node, _, _), open_order in self._orders.items():
            if (node, open_order.order.ticket) == (answer.node, answer.ticket) and open_order.answer is None:
                open_order.answer = answer
                self._record(now, user, open_order.order, answer)

    def _record(self, now: float, user: str, order: ExampleOrder, answer: ExampleAnswer) -> None:
        verb = AUDIT_VERBS[order.action]
        subject = f"{order.model} on {answer.node}"
        if answer.refusal:
            self._audit.record_series(now, user, verb, subject, answer.refusal)
        elif order.action == "label" and answer.labelled:
            self._audit.record_series(now, user, verb, subject, "done", answer.labelled, is_change=True)
        elif order.action not in ("open", "label") and not answer.is_closed:
            self._audit.record_series(now, user, verb, subject, "done", is_change=order.action == "erase")


def _absence(node: Node, order: ExampleOrder, waited_s: float) -> str | None:
    if node.state == OFFLINE:
        return f"it is offline; `fogctl node show {node.node}` says why"
    if node.needs_upgrade:
        return f"it {node.upgrade_advice}"
    if order.action == "open" and waited_s >= OPEN_TIMEOUT_S:
        return "it does not answer; check its link"
    if waited_s >= ANSWER_TIMEOUT_S:
        return f"it has not answered within {ANSWER_TIMEOUT_S:g} s; its link may be too slow"
    return None
