"""Judges the inference requests that clients made while a fault hit a serving fleet, and tabulates the outages.

Every call (one attempt at a request) must end in time, with the exact answer of a permitted model version or with a
permitted error. A repeated request must be answered from the node's cache. This module does no I/O.
"""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, Literal

from msgspec import Struct

from bench.chaos.serving.model import expected_digest

FAULTY_NODE, HEALTHY_NODE = "agent-1", "agent-2"
ROUTES: Final = ("HTTP, that node", "HTTP, other node", "broker, that node", "broker, any node")
"""Client n takes route n % 4. "That node" is FAULTY_NODE, which the faults of a node hit."""
ReplyKind = Literal["answer", "deadline", "unavailable", "closed", "wrong"]
"""How a call ended.

`unavailable` (HTTP 503) and `closed` (a failed connection) are permitted only while the node's worker is being
replaced. `wrong` is any other failure, including no reply at all.
"""


class Reply(Struct, frozen=True):
    kind: ReplyKind
    node: str = ""
    version: int = 0
    digest: str = ""
    computed: bool = False
    """Whether the node says that it computed the answer rather than taking it from its cache. HTTP does not tell."""
    reason: str = ""


class RequestRecord(Struct, frozen=True):
    """One call. `request_number` counts the client's requests and is their id, so a repeat has the same number."""

    client: int
    request_number: int
    sent_at: float
    ended_at: float
    reply: Reply


class Episode(Struct, frozen=True):
    """One fault, and the calls that ended during it, in the order in which they ended."""

    fault: str
    started_at: float
    recovered_at: float
    """When all nodes were serving again."""
    old_version: int
    """The version of the model that should answer before the fault."""
    new_version: int
    """The version that should answer after it."""
    kills_entry: bool
    """Whether the fault ends the worker that takes requests on FAULTY_NODE."""
    calls: Sequence[RequestRecord]

    def violations(self, max_latency_s: float) -> Iterator[str]:
        """Yield a line for each call that broke a rule, or took longer than `max_latency_s`."""
        answered: dict[tuple[int, int, str], Reply] = {}
        for call in self.calls:
            reply = call.reply
            key = (call.client, call.request_number, call.reply.node)
            if reason := self._violation(call, answered.get(key), max_latency_s):
                yield (
                    f"{self.fault}: request {call.request_number} of client {call.client} "
                    f"({ROUTES[call.client % len(ROUTES)]}): {reason}"
                )
            if reply.kind == "answer":
                answered[key] = reply

    def _violation(self, call: RequestRecord, earlier_reply: Reply | None, max_latency_s: float) -> str:
        reply = call.reply
        worker_was_killed = self.kills_entry and reply.node == FAULTY_NODE
        if call.ended_at - call.sent_at > max_latency_s:
            return f"{reply.kind} after {call.ended_at - call.sent_at:.2f} s {reply.reason}"
        sent_before_recovery = call.sent_at < self.recovered_at
        may_be_down = worker_was_killed and sent_before_recovery
        if reply.kind == "wrong" or (reply.kind in ("closed", "unavailable") and not may_be_down):
            return f"{reply.kind}: {reply.reason}"
        if reply.kind != "answer":
            return ""
        if reply.digest != expected_digest(call.client, call.request_number, reply.version):
            return f"not the answer of version {reply.version} to these rows"
        if earlier_reply is not None and not worker_was_killed:
            return "a repeat was computed again" if reply.computed or reply.digest != earlier_reply.digest else ""
        if reply.version == self.new_version or (reply.version == self.old_version and sent_before_recovery):
            return ""
        return f"version {reply.version} answered"

    def longest_gap_s(self, route: int) -> float:
        """Return the longest time for which a client on this route had no answer."""
        times: dict[int, list[float]] = {}
        for call in self.calls:
            if call.client % len(ROUTES) == route and call.reply.kind == "answer" and call.ended_at > self.started_at:
                times.setdefault(call.client, [self.started_at]).append(call.ended_at)
        return max(after - before for client_times in times.values() for before, after in pairwise(client_times))


def format_table(episodes: Sequence[Episode]) -> str:
    """Return the Markdown table for docs/results/serving.md. Times are in seconds, as median / worst."""
    lines = [
        f"| fault | times | until it is over | {' | '.join(ROUTES)} | errors | closed |",
        "|---" * (5 + len(ROUTES)) + "|",
    ]
    for fault in dict.fromkeys(episode.fault for episode in episodes):
        matching = [episode for episode in episodes if episode.fault == fault]
        columns = [
            [episode.recovered_at - episode.started_at for episode in matching],
            *([episode.longest_gap_s(route) for episode in matching] for route in range(len(ROUTES))),
        ]
        seconds = " | ".join(f"{statistics.median(column):.2f} / {max(column):.2f}" for column in columns)
        kinds = Counter(call.reply.kind for episode in matching for call in episode.calls)
        lines.append(
            f"| {fault} | {len(matching)} | {seconds} | {kinds['deadline'] + kinds['unavailable']} | "
            f"{kinds['closed']} |"
        )
    calls = [call for episode in episodes for call in episode.calls]
    repeats = len(calls) - len({(call.client, call.request_number) for call in calls})
    slowest = max(call.ended_at - call.sent_at for call in calls)
    return "\n".join(
        [*lines, "", f"{len(calls)} requests, {repeats} of them repeats; the slowest ended after {slowest:.2f} s."]
    )
