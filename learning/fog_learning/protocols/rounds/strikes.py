"""What a server or the head of a cluster refused, by node, and which nodes are therefore out of the job. Pure."""

from __future__ import annotations

from typing import Final, Literal

from msgspec import Struct, field

from fog_common.runtime.machine import Peer

MOST_EXAMPLES: Final = 1 << 32
"""Of one update, whoever sends it."""


class Strikes(Struct):
    """Counts by node, not by task: a task that moves to another node begins anew there."""

    strikes: int
    """A node is out after so many refused updates."""
    may_have: Literal["own", "all", "any"] = "own"
    """Most examples of an update: those of its own node; of all nodes, because rows move; any number, because rows keep coming."""
    nodes: dict[str, str] = field(default_factory=dict)
    """Task -> its node, for all tasks so far."""
    rows: dict[str, int] = field(default_factory=dict)
    """Task with data -> training rows that its node told before the job began."""
    refused: dict[str, int] = field(default_factory=dict)
    """Node -> number of its refused updates."""
    why: dict[str, str] = field(default_factory=dict)
    """Node -> reason for the last one."""

    def meet(self, peer: Peer) -> bool:
        """Note a task that went live; returns whether its node takes part."""
        self.nodes[peer.task] = peer.node
        if peer.examples:
            self.rows.setdefault(peer.task, peer.examples)
        return not self.is_out(peer.task)

    def overstated(self, task: str, examples: int) -> str | None:
        """Reason for which an update cannot have so many examples; None if it can. A node that told no number may have as many as any other."""
        most = MOST_EXAMPLES
        if self.may_have == "own":
            most = self.rows.get(task) or max(self.rows.values(), default=MOST_EXAMPLES)
        elif self.may_have == "all":
            most = sum(self.rows.values()) or MOST_EXAMPLES
        if not examples:
            return "it has no examples"
        return f"it claims {examples} examples, the node has {most}" if not 0 < examples <= most else None

    def refuse(self, task: str, why: str) -> bool:
        """Count a refused update; returns whether the task's node is out now."""
        node = self.nodes.get(task, task)
        self.refused[node], self.why[node] = self.refused.get(node, 0) + 1, " ".join(why.split())[:200]
        return self.is_out(task)

    def is_out(self, task: str) -> bool:
        return self.refused.get(self.nodes.get(task, task), 0) >= self.strikes

    def note(self) -> str:
        """Sentences for a person about refused updates; '' without any."""
        return "; ".join(
            f"{node} {'is out of the job' if times >= self.strikes else 'sent an update that was refused'}: {self.why[node]}"
            + (f" ({times} refused updates)" if times > 1 else "")
            for node, times in sorted(self.refused.items())
        )
