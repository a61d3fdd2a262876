"""Counts the updates that an aggregating server has refused, and excludes nodes that send too many bad ones."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Peer

MAX_EXAMPLES: Final = 1 << 32
"""The most examples that an update may claim when no tighter limit is known."""


class StrikeCounter(Struct):
    """Counts refused updates (strikes) by node, so a task that moves to another node starts with that node's count."""

    max_strikes: int = field(name="strikes")
    """The number of refused updates after which a node is excluded from the job."""
    example_limit: Literal["own", "all", "any"] = field(default="own", name="may_have")
    """How many examples an update may claim.

    "own" allows the training rows of the sender's node. "all" allows those of all nodes, for jobs in which nodes pass
    rows to each other. "any" sets no such limit, for jobs in which rows keep arriving.
    """
    node_by_task: dict[str, str] = field(default_factory=dict, name="nodes")
    """The node of every task seen so far."""
    declared_rows: dict[str, int] = field(default_factory=dict, name="rows")
    """For each task with data, the training rows that its node declared before the job began."""
    refusal_counts: dict[str, int] = field(default_factory=dict, name="refused")
    """The number of refused updates of each node."""
    last_reasons: dict[str, str] = field(default_factory=dict, name="why")
    """Why each node's latest refused update was refused."""

    def add_peer(self, peer: Peer) -> bool:
        """Record a task that has started running, and return whether its node may take part."""
        self.node_by_task[peer.task] = peer.node
        if peer.examples:
            self.declared_rows.setdefault(peer.task, peer.examples)
        return not self.is_excluded(peer.task)

    def example_count_error(self, task: str, examples: int) -> str | None:
        """Return why an update cannot have this many examples, or None if it can.

        A node that declared no row count may claim as many as the largest node.
        """
        max_examples = MAX_EXAMPLES
        if self.example_limit == "own":
            max_examples = self.declared_rows.get(task) or max(self.declared_rows.values(), default=MAX_EXAMPLES)
        elif self.example_limit == "all":
            max_examples = sum(self.declared_rows.values()) or MAX_EXAMPLES
        if not examples:
            return "it has no examples"
        if not 0 < examples <= max_examples:
            return f"it claims {examples} examples, the node has {max_examples}"
        return None

    def record_refusal(self, task: str, reason: str) -> bool:
        """Count a refused update, and return whether the task's node is now excluded."""
        node = self.node_by_task.get(task, task)
        self.refusal_counts[node] = self.refusal_counts.get(node, 0) + 1
        self.last_reasons[node] = " ".join(reason.split())[:200]
        return self.is_excluded(task)

    def is_excluded(self, task: str) -> bool:
        return self.refusal_counts.get(self.node_by_task.get(task, task), 0) >= self.max_strikes

    def status_note(self) -> str:
        """Describe the refused updates to the user. The text is empty if there were none."""
        notes = []
        for node, count in sorted(self.refusal_counts.items()):
            verdict = "is out of the job" if count >= self.max_strikes else "sent an update that was refused"
            count_text = f" ({count} refused updates)" if count > 1 else ""
            notes.append(f"{node} {verdict}: {self.last_reasons[node]}{count_text}")
        return "; ".join(notes)
