"""What a server or the head of a cluster refused, by node, and which nodes are therefore out of the job. Pure."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Peer

MAX_EXAMPLES: Final = 1 << 32
"""Of one update, whoever sends it."""


class StrikeCounter(Struct):
    """Counts by node, not by task: a task that moves to another node begins anew there."""

    max_strikes: int = field(name="strikes")
    """A node is out after so many refused updates."""
    example_limit: Literal["own", "all", "any"] = field(default="own", name="may_have")
    """Most examples of an update: those of its own node; of all nodes, because rows move; any number, because rows keep coming."""
    node_by_task: dict[str, str] = field(default_factory=dict, name="nodes")
    """Task -> its node, for all tasks so far."""
    declared_rows: dict[str, int] = field(default_factory=dict, name="rows")
    """Task with data -> training rows that its node told before the job began."""
    refusal_counts: dict[str, int] = field(default_factory=dict, name="refused")
    """Node -> number of its refused updates."""
    last_reasons: dict[str, str] = field(default_factory=dict, name="why")
    """Node -> reason for the last one."""

    def add_peer(self, peer: Peer) -> bool:
        """Note a task that went live; returns whether its node takes part."""
        self.node_by_task[peer.task] = peer.node
        if peer.examples:
            self.declared_rows.setdefault(peer.task, peer.examples)
        return not self.is_excluded(peer.task)

    def example_count_error(self, task: str, examples: int) -> str | None:
        """Reason for which an update cannot have so many examples; None if it can. A node that told no number may have as many as any other."""
        max_examples = MAX_EXAMPLES
        if self.example_limit == "own":
            max_examples = self.declared_rows.get(task) or max(self.declared_rows.values(), default=MAX_EXAMPLES)
        elif self.example_limit == "all":
            max_examples = sum(self.declared_rows.values()) or MAX_EXAMPLES
        if not examples:
            return "it has no examples"
        return (
            f"it claims {examples} examples, the node has {max_examples}" if not 0 < examples <= max_examples else None
        )

    def record_refusal(self, task: str, reason: str) -> bool:
        """Count a refused update; returns whether the task's node is out now."""
        node = self.node_by_task.get(task, task)
        self.refusal_counts[node], self.last_reasons[node] = (
            self.refusal_counts.get(node, 0) + 1,
            " ".join(reason.split())[:200],
        )
        return self.is_excluded(task)

    def is_excluded(self, task: str) -> bool:
        return self.refusal_counts.get(self.node_by_task.get(task, task), 0) >= self.max_strikes

    def status_note(self) -> str:
        """Sentences for a person about refused updates; '' without any."""
        return "; ".join(
            f"{node} {'is out of the job' if count >= self.max_strikes else 'sent an update that was refused'}: {self.last_reasons[node]}"
            + (f" ({count} refused updates)" if count > 1 else "")
            for node, count in sorted(self.refusal_counts.items())
        )
