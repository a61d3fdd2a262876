"""Chooses the nodes over which each version of a model is computed, when serving splits it across several nodes.

The *entry* task, which receives the requests, computes the first blocks (groups of layers), and each *hop* is a
*helper* task on another node that computes later ones. A chain without hops runs entirely on the entry. A chain is
ready while the entry has loaded its blocks, and each helper is live and has reported that it is ready.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.serving.split import SegmentChain
from fog_learning.methods.serve.block_loader import BlockLoader, BlockSpan
from fog_learning.serving.inference.split_messages import LinkPong
from fog_learning.serving.inference.split_settings import run_rows

MIN_TIMEOUT_S: Final = 1.0
INITIAL_LATENCY_S: Final = 0.5
LATENCY_DECAY: Final = 0.9
"""The factor by which a chain's recent worst latency shrinks with each faster batch."""
TIMEOUT_FACTOR: Final = 4
"""A batch times out after this multiple of its chain's recent worst latency."""
URGENT_TIMEOUT_FACTOR: Final = 1.5
MIN_URGENT_TIMEOUT_S: Final = 0.1
"""The lower limits of the timeout when a deadline is near: as a multiple of that latency, and in seconds."""
LOW_LATENCY_S: Final = 0.01
"""A chain counts as low-latency if a batch can return this fast. Per-message overhead then outweighs transit."""
INITIAL_BACKOFF_S: Final = 0.25
MAX_BACKOFF_S: Final = 30.0


class ChainRoute(Struct, frozen=True, gc=False):
    """A chain whose first blocks are loaded on this node, as the inference session `session`."""

    chain: SegmentChain
    session: Ref
    flops: float
    """The FLOPs of the entry's blocks for one row."""
    max_rows: int
    """How many rows go into one run."""


class ChainHealth(Struct):
    """The recent latency of one chain, and its backoff after failures."""

    slow_latency_s: float = INITIAL_LATENCY_S
    """A decaying maximum of the round-trip times of recent batches."""
    fast_latency_s: float = INITIAL_LATENCY_S
    """The corresponding minimum, which at most doubles with each batch."""
    backoff_s: float = 0.0
    """The length of the last backoff, or 0 if a batch has succeeded since."""
    backoff_until: float = 0.0
    backoff_reason: str = ""


class RouteTable(Struct):
    """What an entry task knows about its helpers and chains, and the routes that it has chosen from that."""

    live_helpers: set[str] = set()
    """The helper tasks that are running."""
    latest_pongs: dict[str, LinkPong] = {}
    """Each helper's newest LinkPong (its reply to a ping), which lists the chains that it is ready for."""
    health: dict[int, ChainHealth] = {}
    """The health of each chain, by the chain's key."""
    best: dict[int, ChainRoute] = {}
    """For each version, the route that its requests take."""
    local_only: dict[int, ChainRoute] = {}
    """For each version, the route that needs no helper, if there is one."""
    problems: dict[int, str] = {}
    """For each version that does not use its preferred chain, the reason."""
    awaited_helpers: list[str] = []
    """The live helpers that have not yet reported ready for a better chain than the one in use."""

    def record_pong(self, task: str, pong: LinkPong) -> bool:
        """Record a helper's LinkPong unless it is outdated, and return whether its ready chains have changed."""
        previous = self.latest_pongs.get(task)
        if task not in self.live_helpers or (previous is not None and pong.serial <= previous.serial):
            return False
        self.latest_pongs[task] = pong
        return previous is None or previous.ready_chains != pong.ready_chains

    def reset_readiness(self, chain: SegmentChain) -> None:
        """Treat the chain's helpers as not ready until they report again."""
        for hop in chain.hops:
            if hop.task in self.latest_pongs:
                # This pong lists no ready chains. It keeps the serial number, so that older pongs are still ignored.
                self.latest_pongs[hop.task] = LinkPong(0, self.latest_pongs[hop.task].serial)

    def is_ready(self, chain: SegmentChain) -> bool:
        return not self._not_ready_reason(chain)

    def timeout_s(self, chain: SegmentChain, remaining_s: float, rows: int, blocks: BlockLoader) -> float:
        """Return how long to wait for the result of a batch of `rows` rows on this chain.

        `remaining_s` is the time until the batch's earliest deadline. If the entry could compute the rows alone in half
        of that time, the timeout is shortened to leave that half for the fallback.
        """
        health = self.health.get(chain.key)
        latency_s = health.slow_latency_s if health is not None else INITIAL_LATENCY_S
        timeout_s = max(MIN_TIMEOUT_S, TIMEOUT_FACTOR * latency_s)
        if timeout_s <= remaining_s / 2 or chain.version not in self.local_only:
            return timeout_s
        fallback_s = rows * sum(blocks.block_seconds()[chain.version].values())
        if fallback_s > remaining_s / 2:
            return timeout_s
        return max(remaining_s / 2, URGENT_TIMEOUT_FACTOR * latency_s, MIN_URGENT_TIMEOUT_S)

    def record_success(self, chain: SegmentChain, elapsed_s: float) -> None:
        if (health := self.health.get(chain.key)) is not None:
            health.slow_latency_s = max(elapsed_s, LATENCY_DECAY * health.slow_latency_s)
            health.backoff_s = 0.0
            health.fast_latency_s = min(elapsed_s, 2 * health.fast_latency_s)

    def is_low_latency(self, chain: SegmentChain) -> bool:
        return chain.key in self.health and self.health[chain.key].fast_latency_s <= LOW_LATENCY_S

    def back_off(self, chain: SegmentChain, reason: str, now: float, elapsed_s: float = 0.0) -> None:
        """Stop using the chain for a time, which doubles with each failure until a batch succeeds.

        `elapsed_s` is how long the entry has waited, if it is giving up on a batch.
        """
        health = self.health.get(chain.key)
        if health is not None and now >= health.backoff_until:
            health.backoff_s = min(MAX_BACKOFF_S, max(INITIAL_BACKOFF_S, 2 * health.backoff_s))
            health.backoff_until = now + health.backoff_s
            health.backoff_reason = reason
            # With a TIMEOUT_FACTOR of 4, this makes the next regular timeout at least twice as long as this wait.
            health.slow_latency_s = max(health.slow_latency_s, elapsed_s / 2)

    def choose_routes(self, blocks: BlockLoader, now: float) -> None:
        """Choose for each version the first of its chains that is ready and not backing off."""
        previous_health = self.health
        self.health = {}
        self.best = {}
        self.local_only = {}
        self.problems = {}
        self.awaited_helpers = []
        for version, release in blocks.releases.items():
            assert release.split is not None
            # The coordinator gives a `reason` if it has found no chain that splits the model as the job asks.
            problems = [release.split.reason] if release.split.reason else []
            reason: str | None
            for chain in release.split.chains:
                health = previous_health.get(chain.key) or ChainHealth()
                self.health[chain.key] = health
                entry_blocks = BlockSpan.of(chain, chain.entry, release)
                if (loaded := blocks.loaded.get(entry_blocks)) is None:
                    reason = blocks.failed.get(entry_blocks, "its own blocks are not loaded yet")
                else:
                    route = ChainRoute(chain, loaded.session, loaded.flops, run_rows(release.export))
                    if not chain.hops:
                        self.local_only[version] = route
                    reason = health.backoff_reason if now < health.backoff_until else self._not_ready_reason(chain)
                    if not reason:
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
        """Return the time at which the next backoff ends, or None if no chain is backing off."""
        return min(
            (health.backoff_until for health in self.health.values() if health.backoff_until > now), default=None
        )

    def _is_ready_at(self, task: str, chain: SegmentChain) -> bool:
        return task in self.latest_pongs and chain.key in self.latest_pongs[task].ready_chains

    def _not_ready_reason(self, chain: SegmentChain) -> str | None:
        for hop in chain.hops:
            if not self._is_ready_at(hop.task, chain):
                if hop.task in self.live_helpers:
                    return f"{hop.task} has not reported that it is ready"
                return f"{hop.task} does not run"
        return None
