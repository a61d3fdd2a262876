"""What must hold for each request of the closed loop, and the figures of a fault. Pure."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, Literal

from msgspec import Struct

from bench.chaos.serving.model import right_digest

STRUCK, SPARED = "agent-1", "agent-2"
WAYS: Final = ("HTTP, that node", "HTTP, other node", "broker, that node", "broker, any node")
"""Client n takes way n % 4. Faults of a node hit STRUCK."""
Ending = Literal["answer", "deadline", "unavailable", "closed", "wrong"]
"""unavailable (503) and closed are right only for a node whose worker is replaced. wrong: any other end, and silence."""


class Reply(Struct, frozen=True):
    kind: Ending
    node: str = ""
    version: int = 0
    digest: str = ""
    computed: bool = False
    """The node says that it has not remembered the answer; HTTP does not tell."""
    why: str = ""


class Call(Struct, frozen=True):
    """number: of the client's request, and its id; a repeat has the same."""

    client: int
    number: int
    began: float
    ended: float
    reply: Reply


class Episode(Struct, frozen=True):
    """One fault with the calls that ended during it, in that order. over: when the fleet was whole again."""

    fault: str
    began: float
    over: float
    old: int
    new: int
    """The versions that are to answer before and after."""
    ends_entry: bool
    """The worker on STRUCK ends."""
    calls: Sequence[Call]

    def violations(self, limit_s: float) -> Iterator[str]:
        """limit_s: longest time of a call."""
        answered: dict[tuple[int, int, str], Reply] = {}
        for call in self.calls:
            reply, key = call.reply, (call.client, call.number, call.reply.node)
            if why := self._violation(call, answered.get(key), limit_s):
                yield f"{self.fault}: request {call.number} of client {call.client} ({WAYS[call.client % len(WAYS)]}): {why}"
            if reply.kind == "answer":
                answered[key] = reply

    def _violation(self, call: Call, earlier: Reply | None, limit_s: float) -> str:
        reply = call.reply
        gone = self.ends_entry and reply.node == STRUCK
        if call.ended - call.began > limit_s:
            return f"{reply.kind} after {call.ended - call.began:.2f} s {reply.why}"
        if reply.kind == "wrong" or (reply.kind in ("closed", "unavailable") and not (gone and call.began < self.over)):
            return f"{reply.kind}: {reply.why}"
        if reply.kind != "answer":
            return ""
        if reply.digest != right_digest(call.client, call.number, reply.version):
            return f"not the answer of version {reply.version} to these rows"
        if earlier is not None and not gone:
            return "a repeat was computed again" if reply.computed or reply.digest != earlier.digest else ""
        return "" if reply.version == self.new or (reply.version == self.old and call.began < self.over) else f"version {reply.version} answered"

    def gap_s(self, way: int) -> float:
        """Longest time for which a client of this way had no answer."""
        times: dict[int, list[float]] = {}
        for call in self.calls:
            if call.client % len(WAYS) == way and call.reply.kind == "answer" and call.ended > self.began:
                times.setdefault(call.client, [self.began]).append(call.ended)
        return max(after - before for each in times.values() for before, after in pairwise(each))


def table(episodes: Sequence[Episode]) -> str:
    """Markdown, for docs/results/serving.md: median / worst seconds."""
    lines = [f"| fault | times | until it is over | {' | '.join(WAYS)} | errors | closed |", "|---" * (5 + len(WAYS)) + "|"]
    for fault in dict.fromkeys(episode.fault for episode in episodes):
        some = [episode for episode in episodes if episode.fault == fault]
        columns = [[each.over - each.began for each in some], *([each.gap_s(way) for each in some] for way in range(len(WAYS)))]
        seconds = " | ".join(f"{statistics.median(column):.2f} / {max(column):.2f}" for column in columns)
        kinds = Counter(call.reply.kind for each in some for call in each.calls)
        lines.append(f"| {fault} | {len(some)} | {seconds} | {kinds['deadline'] + kinds['unavailable']} | {kinds['closed']} |")
    calls = [call for episode in episodes for call in episode.calls]
    repeats = len(calls) - len({(call.client, call.number) for call in calls})
    slowest = max(call.ended - call.began for call in calls)
    return "\n".join([*lines, "", f"{len(calls)} requests, {repeats} of them repeats; the slowest ended after {slowest:.2f} s."])
