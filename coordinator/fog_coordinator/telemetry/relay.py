"""Relays operators' questions for logs, statistics and examples to the nodes, and their answers back.

The coordinator looks into neither. Orders for examples are encrypted, so the audit log can hold only names and counts.
"""

from __future__ import annotations

from itertools import count
from typing import Final

from msgspec import UnsetType

from fog_common.wire.api.data_stats import RelayedStats
from fog_common.wire.api.requests import ReadAgentLog, ReadWorkerLog
from fog_common.wire.api.states import OFFLINE
from fog_common.wire.control.logs import LogChunk, LogQuery, LogReader
from fog_common.wire.data.data_stats import StatsAnswer, StatsQuery, StatsRequest
from fog_common.wire.data.examples import ExampleAction, ExampleAnswer, ExampleOrder, ExampleQuery, RelayedExamples
from fog_coordinator.security.audit import AuditTrail
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.telemetry.questions import NodeQuestions, Question, absence

SILENCE_TIMEOUT_S: Final = 10.0
"""The wait for a short answer: one that opens a channel, or says that the node is still computing."""
EXAMPLES_TIMEOUT_S: Final = 40.0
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


class Relay:
    """`nonce` identifies this process in the tickets of logs. A reply that is empty means "poll again"."""

    def __init__(self, nonce: str, effects: EffectQueue, audit: AuditTrail) -> None:
        self._audit = audit
        self._log_tickets = (f"{nonce}-{number}" for number in count(1))
        self.logs = NodeQuestions[LogQuery, LogChunk](effects, resend_s=3, backs_off=True, keep_s=10)
        self.stats = NodeQuestions[StatsQuery, StatsAnswer](effects, resend_s=2)
        self.examples = NodeQuestions[ExampleQuery, ExampleAnswer](
            effects, resend_s=3, backs_off=True, rate_limit=RateLimit(burst=16, rate=8), limits_each_user=True
        )

    def fetch_log(
        self, now: float, user: str, node: Node, request: ReadWorkerLog | ReadAgentLog, reader: LogReader | UnsetType
    ) -> tuple[LogChunk | None, float]:
        """Return the chunk, encrypted for `reader`, or None while it is awaited, and the seconds of that wait."""
        job = request.job if isinstance(request, ReadWorkerLog) else ""
        query = LogQuery(next(self._log_tickets), job, request.lines, request.after, reader)
        question = self.logs.poll(now, user, node, request, Question(query, query.request_id, now))
        if question.answer is not None:  # the same request then asks for newer lines
            del self.logs.open[user, node.node, request]
        return question.answer, now - question.heard_at

    def fetch_stats(self, now: float, user: str, node: Node, request: StatsRequest) -> RelayedStats:
        new = Question[StatsQuery, StatsAnswer](StatsQuery(user, request), request.ticket, now)
        question = self.stats.poll(now, user, node, request.ticket, new, SILENCE_TIMEOUT_S)
        if question.answer is None:
            return RelayedStats(absent=absence(node, question.is_late))
        del self.stats.open[user, node.node, request.ticket]
        return RelayedStats(answer=question.answer)

    def fetch_examples(self, now: float, user: str, node: Node, order: ExampleOrder) -> RelayedExamples:
        """A channel keeps its latest answer, in case the reply is lost, and the orders that are yet to be audited."""
        channel = (user, node.node, order.channel)
        self.examples.open = {
            name: each
            for name, each in self.examples.open.items()
            if (*name[:2], each.query.order.channel) != channel
            or each.ticket == order.ticket
            or (each.resend_s and each.answer is None)
        }
        timeout_s = SILENCE_TIMEOUT_S if order.action == "open" else EXAMPLES_TIMEOUT_S
        new = Question[ExampleQuery, ExampleAnswer](ExampleQuery(user, order), order.ticket, now)
        question = self.examples.poll(now, user, node, (order.channel, order.ticket), new, timeout_s)
        if question.answer is not None:
            return RelayedExamples(question.answer)
        return RelayedExamples(absent=_examples_absence(node, order, question.is_late))

    def on_answer(self, now: float, answer: LogChunk | StatsAnswer | ExampleAnswer) -> None:
        """The caller has verified that `answer.node` is the sender."""
        if isinstance(answer, LogChunk):
            self.logs.on_answer(now, answer.node, answer.request_id, answer)
        elif isinstance(answer, StatsAnswer):
            self.stats.on_answer(now, answer.node, answer.ticket, answer if answer.is_final else None)
        else:
            for user, query in self.examples.on_answer(now, answer.node, answer.ticket, answer):
                self._record(now, user, query.order, answer)

    def _record(self, now: float, user: str, order: ExampleOrder, answer: ExampleAnswer) -> None:
        verb = AUDIT_VERBS[order.action]
        subject = f"{order.model} on {answer.node}"
        if answer.refusal:
            self._audit.record_series(now, user, verb, subject, answer.refusal)
        elif order.action == "label" and answer.labelled:
            self._audit.record_series(now, user, verb, subject, "done", answer.labelled, is_change=True)
        elif order.action not in ("open", "label") and not answer.is_closed:
            self._audit.record_series(now, user, verb, subject, "done", is_change=order.action == "erase")


def _examples_absence(node: Node, order: ExampleOrder, is_late: bool) -> str:
    if node.state == OFFLINE:
        return f"it is offline; `fogctl node show {node.node}` says why"
    if node.needs_upgrade:
        return f"it {node.upgrade_advice}"
    if not is_late:
        return ""
    if order.action == "open":
        return "it does not answer; check its link"
    return f"it has not answered within {EXAMPLES_TIMEOUT_S:g} s; its link may be too slow"
