"""Relays operators' orders about recordings to the nodes, and their answers back. It stores nothing durably.

A client's first request chooses the nodes and sends them the order, and a repetition with the same token collects the
answers. The nodes keep their recordings themselves.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common import config
from fog_common.errors import ConfigError
from fog_common.grouping import drop_oldest
from fog_common.identity.interfaces import IdentityKeys
from fog_common.wire.api.recordings import NodeRecordings, RecordingReport
from fog_common.wire.api.requests import ChangeRecording, ReadRecordings
from fog_common.wire.data.recordings import RecordedDataset, RecordingAnswer, RecordingOrder, RecordingQuery
from fog_common.wire.text import format_list
from fog_coordinator.placement.eligible import is_available
from fog_coordinator.state.effects import EffectQueue
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.telemetry.questions import NodeQuestions, Question, absence
from fog_learning.job.node_profile import NodeProfile

MAX_OPEN_ORDERS: Final = 64
"""Beyond this number, the least recently polled order is dropped."""
RESEND_AFTER_S: Final = 2.0
ANSWER_TIMEOUT_S: Final = 15.0
"""After this long without an answer from a node, the operator is told that it is absent."""
EMPTY_AFTER_S: Final = 20.0
"""If a recording has got nothing in this time, the next node that reads the same machines records too."""


class OpenOrder(Struct):
    """One operator's order, with the nodes that it concerns."""

    query: RecordingQuery
    choices: list[list[str]]
    """One node of each list is to carry it out. They are asked in turn."""
    skipped: tuple[str, ...]
    questions: dict[str, Question[RecordingQuery, RecordingAnswer]] = {}
    """By node, for those that have been asked."""


class RecordingRelay:
    """The open orders. Messages to nodes are queued in `effects`, for the caller to send."""

    def __init__(self, effects: EffectQueue, keys: IdentityKeys | None = None) -> None:
        self._keys = keys
        self._open_orders: dict[tuple[str, RecordingOrder], OpenOrder] = {}
        self._questions = NodeQuestions[RecordingQuery, RecordingAnswer](effects, RESEND_AFTER_S)

    def fetch(
        self, now: float, user: str, is_admin: bool, fleet: Iterable[Node], request: ChangeRecording | ReadRecordings
    ) -> RecordingReport:
        """Return the answers so far, and send the order to the nodes that have not answered.

        Raises:
            ConfigError: No selected node has the source or the data set.
        """
        nodes = {node.node: node for node in fleet if not node.revoked}
        order = request.order()
        # The order is put back below, which keeps the dict in the order of the last poll.
        open_order = self._open_orders.pop((user, order), None)
        if open_order is None:
            asked, skipped = _choose_nodes(order, _selected_nodes(request, nodes))
            choices = _equivalent_nodes(order, [nodes[name] for name in asked])
            open_order = OpenOrder(RecordingQuery(user, order, is_admin), choices, skipped)
        self._open_orders[user, order] = open_order
        drop_oldest(self._open_orders, keep=MAX_OPEN_ORDERS)
        results: dict[str, NodeRecordings | None] = {}
        for names in open_order.choices:
            results |= self._poll_in_turn(now, open_order, [nodes[name] for name in names if name in nodes])
        results = {name: results[name] for name in sorted(results)}
        return RecordingReport(
            nodes=tuple(result for result in results.values() if result is not None),
            pending=tuple(name for name, result in results.items() if result is None),
            skipped=open_order.skipped,
        )

    def forget(self, user: str, request: ChangeRecording) -> None:
        """Let the same order get new answers."""
        self._open_orders.pop((user, request.order()), None)

    def on_answer(self, answer: RecordingAnswer) -> None:
        """Store the answer of a node that was asked. The caller has verified the sender."""
        for (_, order), open_order in self._open_orders.items():
            if order.token == answer.token and (question := open_order.questions.get(answer.node)):
                if not answer.challenge or self._keys is None:
                    question.answer = question.answer or answer
                elif answer.challenge != question.query.challenge:  # a node with a certificate wants it signed
                    question.query = signed_query(open_order.query, answer.node, answer.challenge, self._keys)
                    question.resend_at = 0.0

    def _poll_in_turn(self, now: float, order: OpenOrder, nodes: Sequence[Node]) -> dict[str, NodeRecordings | None]:
        """Return the result of the first node that has not failed, or else those of all."""
        failures: dict[str, NodeRecordings | None] = {}
        for node in nodes:
            if (result := self._poll(now, order, node)) is None or not _has_failed(result):
                return {node.node: result}
            failures[node.node] = result
        return failures

    def _poll(self, now: float, open_order: OpenOrder, node: Node) -> NodeRecordings | None:
        """Return the node's answer or why none will come, or None if it is too early to say."""
        query = open_order.query
        question = open_order.questions.setdefault(node.node, Question(query, query.order.token, now))
        self._questions.pursue(now, query.user, node, question, ANSWER_TIMEOUT_S)
        if (answer := question.answer) is None:
            reason = absence(node, question.is_late)
            return NodeRecordings(node=node.node, absent=reason) if reason else None
        # The node's announcement follows in a moment. Whoever sees a data set here can then name it at once.
        if question.is_late or all(_is_announced(dataset, node) for dataset in answer.datasets):
            return NodeRecordings(node=node.node, datasets=answer.datasets, refusal=answer.refusal)
        return None


def signed_query(query: RecordingQuery, node: str, challenge: bytes, keys: IdentityKeys) -> RecordingQuery:
    query = replace(query, challenge=challenge, certificate=keys.certificate)
    return replace(query, signature=keys.sign(query.bytes_to_sign(node)))


def _selected_nodes(request: ChangeRecording | ReadRecordings, nodes: dict[str, Node]) -> list[Node]:
    if unknown := [name for name in request.nodes if name not in nodes]:
        raise ConfigError(f"there is no node {format_list(unknown)}; `fogctl node list` lists them")
    selected = [
        node
        for name, node in sorted(nodes.items())
        if (not request.nodes or name in request.nodes)
        and (not request.tiers or node.profile.tier in request.tiers)
        and (not request.sites or node.profile.site in request.sites)
        and request.labels.items() <= node.labels.items()
    ]
    if not selected and (request.nodes or request.tiers or request.sites or request.labels):
        raise ConfigError("no node fits the selection; `fogctl node list` lists their tiers, sites and labels")
    return selected


def _choose_nodes(order: RecordingOrder, selected: Sequence[Node]) -> tuple[list[str], tuple[str, ...]]:
    """Return the nodes that the order concerns, and those that cannot record its source."""
    if order.action == "start":
        asked = [node.node for node in selected if order.source in (node.profile.sources or ())]
        if not asked:
            known = sorted({source for node in selected for source in node.profile.sources or ()})
            hint = "name it under `sources` in the agents' configuration"
            if known:
                hint = config.unknown_name_message(order.source, known, "source")
            raise ConfigError(f"no selected node has a source {order.source}: {hint}")
        return asked, tuple(node.node for node in selected if node.node not in asked)
    names_by_node = {node.node: node.profile.recordings or () for node in selected}
    asked = [node for node, names in names_by_node.items() if order.name in names or (names and not order.name)]
    if order.name and not asked:
        raise ConfigError(f"no selected node has recorded a data set {order.name}; `fogctl data recordings` lists them")
    return asked, ()


def _equivalent_nodes(order: RecordingOrder, nodes: Sequence[Node]) -> list[list[str]]:
    """Group the nodes that would record the same named machines. One that has begun goes first, and then the strongest."""
    groups: dict[object, list[str]] = {}
    for node in sorted(
        nodes,
        key=lambda node: (
            not is_available(node),
            order.name not in (node.profile.recordings or ()),
            -NodeProfile(node.node, node.profile).flops,
        ),
    ):
        named = (node.profile.named_sources or {}).get(order.source) if order.action == "start" else None
        groups.setdefault((node.profile.site, named) if named else node.node, []).append(node.node)
    return [*groups.values()]


def _has_failed(result: NodeRecordings) -> bool:
    latest = [dataset.recordings[-1] for dataset in result.datasets if dataset.recordings]
    is_empty = any(each.count == 0 and each.duration_s - each.left_s >= EMPTY_AFTER_S for each in latest)
    return bool(result.refusal or result.absent or is_empty)


def _is_announced(dataset: RecordedDataset, node: Node) -> bool:
    is_listed = dataset.name in (node.profile.recordings or ())
    return is_listed and (dataset.name in node.profile.datasets or not dataset.usable)
