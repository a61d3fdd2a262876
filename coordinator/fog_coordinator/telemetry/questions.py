"""Keeps operators' questions to nodes until they are answered. It does no I/O and stores nothing durably.

The coordinator never blocks, so the client polls. Its first request sends the question to the node, later ones send it
again when that is due, and one of them collects the answer.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, field
from math import inf
from typing import Final, Generic, TypeVar

from msgspec import Struct

from fog_common.wire.api.states import OFFLINE
from fog_common.wire.control.logs import LogQuery
from fog_common.wire.data.data_stats import StatsQuery
from fog_common.wire.data.examples import ExampleQuery
from fog_common.wire.data.recordings import RecordingQuery
from fog_coordinator.security.rate_limit import RateLimit
from fog_coordinator.state.effects import EffectQueue, SendToNode
from fog_coordinator.state.nodes.node import Node

Query = TypeVar("Query", LogQuery, StatsQuery, ExampleQuery, RecordingQuery)
Answer = TypeVar("Answer")

MAX_OPEN_QUESTIONS: Final = 256
"""Beyond this number of one kind, the user with the most questions loses the least recently polled one."""
MAX_RESEND_S: Final = 30.0


class Question(Struct, Generic[Query, Answer]):
    query: Query
    ticket: str
    """The id that the node repeats in its answer."""
    heard_at: float
    """When the question was opened, or the node last said that it is still at work."""
    polled_at: float = 0.0
    resend_at: float = 0.0
    resend_s: float = 0.0
    """The delay after the last sending, or 0 before the first."""
    answer: Answer | None = None
    is_late: bool = False


@dataclass
class NodeQuestions(Generic[Query, Answer]):
    """The open questions of one kind. Messages to nodes are queued in `effects`."""

    effects: EffectQueue
    resend_s: float
    backs_off: bool = False
    """Whether the delay doubles, so that a slow link does not fill up with repetitions of a large answer."""
    keep_s: float = 60.0
    """A question that has not been polled for this long is out of date, and so is its answer."""
    rate_limit: RateLimit = field(default_factory=lambda: RateLimit(burst=8, rate=4))
    """The limit on the questions to one node."""
    limits_each_user: bool = False
    open: dict[tuple[str, str, Hashable], Question[Query, Answer]] = field(default_factory=dict)
    """By user, node and the caller's key, in the order of the last poll."""

    def poll(
        self, now: float, user: str, node: Node, key: Hashable, new: Question[Query, Answer], timeout_s: float = inf
    ) -> Question[Query, Answer]:
        """Return the user's open question with this key, or else open `new`. Send it if that is due."""
        self.open = {name: each for name, each in self.open.items() if now <= each.polled_at + self.keep_s}
        question = self.open[user, node.node, key] = self.open.pop((user, node.node, key), new)
        if len(self.open) > MAX_OPEN_QUESTIONS:
            ((busiest_user, _),) = Counter(name[0] for name in self.open).most_common(1)
            del self.open[next(name for name in self.open if name[0] == busiest_user)]
        self.pursue(now, user, node, question, timeout_s)
        return question

    def pursue(self, now: float, user: str, node: Node, question: Question[Query, Answer], timeout_s: float) -> None:
        """Send a question if that is due, unless it is answered or its node is absent or silent for `timeout_s`."""
        question.polled_at, question.is_late = now, now >= question.heard_at + timeout_s
        if question.answer is not None or node.absence or question.is_late or now < question.resend_at:
            return
        if self.rate_limit.try_acquire(now, node.node, user if self.limits_each_user else ""):
            question.resend_s = min(max(self.resend_s, 2 * question.resend_s * self.backs_off), MAX_RESEND_S)
            question.resend_at = now + question.resend_s
            self.effects.emit(SendToNode(node.node, node.profile.site, question.query))

    def on_answer(self, now: float, node: str, ticket: str, answer: Answer | None) -> list[tuple[str, Query]]:
        """Store a first answer, or with None note that the node is at work. Return who had asked, and what."""
        answered = []
        for (user, asked_node, _), question in self.open.items():
            if (asked_node, question.ticket) == (node, ticket) and question.answer is None:
                question.heard_at, question.answer = now, answer
                answered.append((user, question.query))
        return answered


def absence(node: Node, is_late: bool) -> str:
    """Return why no answer will come, or '' while one may."""
    if node.state == OFFLINE:
        return f"offline ({node.reason})" if node.reason else "offline"
    return node.absence or ("no answer; the agent is cut off" if is_late else "")
