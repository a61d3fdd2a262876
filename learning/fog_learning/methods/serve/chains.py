"""The chains of an entry: which are ready, and which one the requests of a version take.

A chain is ready while the entry has loaded its own blocks, and each of its segments is live and has said that it is ready.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.runtime.machine import Ref
from fog_common.wire.serving.split import SegmentChain
from fog_learning.methods.serve.block_loader import BlockLoader, BlockSpan
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.split_messages import LinkPong
from fog_learning.serving.inference.split_settings import row_bytes, tensor_before

MIN_TIMEOUT_S: Final = 1.0
INITIAL_LATENCY_S: Final = 0.5
TIMEOUT_FACTOR: Final = 4
"""A chain is silent after so many times the usual time of its flights."""
URGENT_TIMEOUT_FACTOR: Final = 1.5
MIN_URGENT_TIMEOUT_S: Final = 0.1
"""The least patience of a request whose deadline is near: as a multiple of the usual time, and in seconds."""
ROW_EXTRA_BYTES: Final = 9
"""Beside its values a row may travel with its end, and with the range of int8."""
LOW_LATENCY_S: Final = 0.01
"""A chain is near while its flights can be so short: their messages then cost more than their way."""
INITIAL_BACKOFF_S: Final = 0.25
MAX_BACKOFF_S: Final = 30.0


class ChainRoute(Struct, frozen=True, gc=False):
    """A chain whose first blocks are loaded here."""

    chain: SegmentChain
    session: Ref
    flops: float
    score_bytes: int
    """Both of one row."""
    max_rows: int = field(name="most_rows")
    """That each message on the way holds, the reply included."""


class ChainHealth(Struct):
    slow_latency_s: float = field(default=INITIAL_LATENCY_S, name="usual_s")
    """The longest of its recent flights."""
    fast_latency_s: float = field(default=INITIAL_LATENCY_S, name="quick_s")
    """The shortest."""
    backoff_s: float = field(default=0.0, name="rest_s")
    """Its last pause; 0 since a flight has landed."""
    backoff_until: float = field(default=0.0, name="rests_until")
    backoff_reason: str = field(default="", name="why")


class RouteTable(Struct):
    live_helpers: set[str] = field(default=set(), name="live")
    """Segments."""
    latest_pongs: dict[str, LinkPong] = field(default={}, name="said")
    """The newest word of each."""
    health: dict[int, ChainHealth] = field(default={}, name="records")
    best: dict[int, ChainRoute] = {}
    local_only: dict[int, ChainRoute] = field(default={}, name="alone")
    """By version: the way that requests take, and the one without a segment."""
    problems: dict[int, str] = field(default={}, name="troubles")
    """Version -> why its first chain is not taken."""
    awaited_helpers: list[str] = field(default=[], name="awaited")
    """Live segments that have not said that they are ready for a chain which is better than the one taken."""

    def record_pong(self, task: str, pong: LinkPong) -> bool:
        """Returns whether the segment's chains have changed."""
        previous = self.latest_pongs.get(task)
        if task not in self.live_helpers or (previous is not None and pong.serial <= previous.serial):
            return False
        self.latest_pongs[task] = pong
        return previous is None or previous.ready_chains != pong.ready_chains

    def reset_readiness(self, chain: SegmentChain) -> None:
        """Its segments have to say again that they are ready."""
        for hop in chain.hops:
            if hop.task in self.latest_pongs:
                self.latest_pongs[hop.task] = LinkPong(0, self.latest_pongs[hop.task].serial)

    def is_ready(self, chain: SegmentChain) -> bool:
        return not self._not_ready_reason(chain)

    def timeout_s(self, chain: SegmentChain, remaining_s: float, rows: int, blocks: BlockLoader) -> float:
        """left_s: until the flight's first deadline. Half of that is kept for the entry alone, if it could compute the rows in it."""
        latency_s = health.slow_latency_s if (health := self.health.get(chain.key)) is not None else INITIAL_LATENCY_S
        timeout_s = max(MIN_TIMEOUT_S, TIMEOUT_FACTOR * latency_s)
        if (
            timeout_s <= remaining_s / 2
            or chain.version not in self.local_only
            or rows * sum(blocks.block_seconds()[chain.version].values()) > remaining_s / 2
        ):
            return timeout_s
        return max(remaining_s / 2, URGENT_TIMEOUT_FACTOR * latency_s, MIN_URGENT_TIMEOUT_S)

    def record_success(self, chain: SegmentChain, elapsed_s: float) -> None:
        if (health := self.health.get(chain.key)) is not None:
            health.slow_latency_s, health.backoff_s = max(elapsed_s, 0.9 * health.slow_latency_s), 0.0
            health.fast_latency_s = min(elapsed_s, 2 * health.fast_latency_s)

    def is_low_latency(self, chain: SegmentChain) -> bool:
        return chain.key in self.health and self.health[chain.key].fast_latency_s <= LOW_LATENCY_S

    def back_off(self, chain: SegmentChain, reason: str, now: float, elapsed_s: float = 0.0) -> None:
        """Take no further flight on the chain for a time, which doubles until one lands. took_s: of a flight that is given up."""
        if (health := self.health.get(chain.key)) is not None and now >= health.backoff_until:
            health.backoff_s = min(MAX_BACKOFF_S, max(INITIAL_BACKOFF_S, 2 * health.backoff_s))
            health.backoff_until, health.backoff_reason, health.slow_latency_s = (
                now + health.backoff_s,
                reason,
                max(health.slow_latency_s, elapsed_s / 2),
            )

    def choose_routes(self, blocks: BlockLoader, now: float) -> None:
        previous_health, self.health, self.best, self.local_only, self.problems, self.awaited_helpers = (
            self.health,
            {},
            {},
            {},
            {},
            [],
        )
        for version, release in blocks.releases.items():
            assert release.split is not None
            problems = [release.split.reason] if release.split.reason else []
            reason: str | None
            for chain in release.split.chains:
                health = self.health[chain.key] = previous_health.get(chain.key) or ChainHealth()
                span = BlockSpan.of(chain, chain.entry, release)
                if (loaded := blocks.loaded.get(span)) is None:
                    reason = blocks.failed.get(span, "its own blocks are not loaded yet")
                else:
                    score_bytes = row_bytes(release.export.signature.outputs[0])
                    sent_row_bytes = max(
                        (
                            row_bytes(tensor_before(release.export, hop.first_block)) + ROW_EXTRA_BYTES
                            for hop in chain.hops
                        ),
                        default=0,
                    )
                    route = ChainRoute(
                        chain,
                        loaded.session,
                        loaded.flops,
                        score_bytes,
                        MAX_TENSOR_BYTES // max(1, sent_row_bytes + score_bytes),
                    )
                    if not chain.hops:
                        self.local_only[version] = route
                    if not (
                        reason := health.backoff_reason if now < health.backoff_until else self._not_ready_reason(chain)
                    ):
                        self.best.setdefault(version, route)
                if version not in self.best:
                    assert reason is not None
                    problems.append(reason)
                    self.awaited_helpers += [
                        hop.task
                        for hop in chain.hops
                        if hop.task in self.live_helpers and not self._is_ready_at(hop.task, chain)
                    ]
            if problems or version not in self.best:
                self.problems[version] = problems[0] if problems else "the coordinator has not chosen its cut yet"

    def next_backoff_end(self, now: float) -> float | None:
        """The next end of a pause."""
        return min(
            (health.backoff_until for health in self.health.values() if health.backoff_until > now), default=None
        )

    def _is_ready_at(self, task: str, chain: SegmentChain) -> bool:
        return task in self.latest_pongs and chain.key in self.latest_pongs[task].ready_chains

    def _not_ready_reason(self, chain: SegmentChain) -> str | None:
        for hop in chain.hops:
            if not self._is_ready_at(hop.task, chain):
                return f"{hop.task} {'has not reported that it is ready' if hop.task in self.live_helpers else 'does not run'}"
        return None
