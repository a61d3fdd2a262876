"""The chains of an entry: which are ready, and which one the requests of a version take.

A chain is ready while the entry has loaded its own blocks, and each of its segments is live and has said that it is ready.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Ref
from fog_common.wire.serving.split import SegmentChain
from fog_learning.methods.serve.parts import BlockSpan, NodeParts
from fog_learning.serving.inference.messages import MAX_TENSOR_BYTES
from fog_learning.serving.inference.split_messages import LinkPong
from fog_learning.serving.inference.split_settings import row_bytes, tensor_before

LEAST_PATIENCE_S: Final = 1.0
FIRST_FLIGHT_S: Final = 0.5
PATIENCE: Final = 4
"""A chain is silent after so many times the usual time of its flights."""
HURRIED: Final = 1.5
HURRIED_S: Final = 0.1
"""The least patience of a request whose deadline is near: as a multiple of the usual time, and in seconds."""
ROW_EXTRA_BYTES: Final = 9
"""Beside its values a row may travel with its end, and with the range of int8."""
NEAR_S: Final = 0.01
"""A chain is near while its flights can be so short: their messages then cost more than their way."""
FIRST_REST_S: Final = 0.25
LONGEST_REST_S: Final = 30.0


class EntryWay(Struct, frozen=True, gc=False):
    """A chain whose first blocks are loaded here."""

    chain: SegmentChain
    session: Ref
    flops: float
    score_bytes: int
    """Both of one row."""
    most_rows: int
    """That each message on the way holds, the reply included."""


class ChainRecord(Struct):
    usual_s: float = FIRST_FLIGHT_S
    """The longest of its recent flights."""
    quick_s: float = FIRST_FLIGHT_S
    """The shortest."""
    rest_s: float = 0.0
    """Its last pause; 0 since a flight has landed."""
    rests_until: float = 0.0
    why: str = ""


class Ways(Struct):
    live: set[str] = set()
    """Segments."""
    said: dict[str, LinkPong] = {}
    """The newest word of each."""
    records: dict[int, ChainRecord] = {}
    best: dict[int, EntryWay] = {}
    alone: dict[int, EntryWay] = {}
    """By version: the way that requests take, and the one without a segment."""
    troubles: dict[int, str] = {}
    """Version -> why its first chain is not taken."""
    awaited: list[str] = []
    """Live segments that have not said that they are ready for a chain which is better than the one taken."""

    def hear(self, task: str, pong: LinkPong) -> bool:
        """Returns whether the segment's chains have changed."""
        before = self.said.get(task)
        if task not in self.live or (before is not None and pong.serial <= before.serial):
            return False
        self.said[task] = pong
        return before is None or before.ready != pong.ready

    def doubt(self, chain: SegmentChain) -> None:
        """Its segments have to say again that they are ready."""
        for hop in chain.hops:
            if hop.task in self.said:
                self.said[hop.task] = LinkPong(0, self.said[hop.task].serial)

    def is_ready(self, chain: SegmentChain) -> bool:
        return not self._unready(chain)

    def patience_s(self, chain: SegmentChain, left_s: float, rows: int, parts: NodeParts) -> float:
        """left_s: until the flight's first deadline. Half of that is kept for the entry alone, if it could compute the rows in it."""
        usual_s = record.usual_s if (record := self.records.get(chain.key)) is not None else FIRST_FLIGHT_S
        patience_s = max(LEAST_PATIENCE_S, PATIENCE * usual_s)
        if patience_s <= left_s / 2 or chain.version not in self.alone or rows * sum(parts.block_s()[chain.version].values()) > left_s / 2:
            return patience_s
        return max(left_s / 2, HURRIED * usual_s, HURRIED_S)

    def landed(self, chain: SegmentChain, took_s: float) -> None:
        if (record := self.records.get(chain.key)) is not None:
            record.usual_s, record.rest_s = max(took_s, 0.9 * record.usual_s), 0.0
            record.quick_s = min(took_s, 2 * record.quick_s)

    def is_near(self, chain: SegmentChain) -> bool:
        return chain.key in self.records and self.records[chain.key].quick_s <= NEAR_S

    def rest(self, chain: SegmentChain, why: str, now: float, took_s: float = 0.0) -> None:
        """Take no further flight on the chain for a time, which doubles until one lands. took_s: of a flight that is given up."""
        if (record := self.records.get(chain.key)) is not None and now >= record.rests_until:
            record.rest_s = min(LONGEST_REST_S, max(FIRST_REST_S, 2 * record.rest_s))
            record.rests_until, record.why, record.usual_s = now + record.rest_s, why, max(record.usual_s, took_s / 2)

    def choose(self, parts: NodeParts, now: float) -> None:
        records, self.records, self.best, self.alone, self.troubles, self.awaited = self.records, {}, {}, {}, {}, []
        for version, release in parts.releases.items():
            assert release.split is not None
            troubles = [release.split.why] if release.split.why else []
            why: str | None
            for chain in release.split.chains:
                record = self.records[chain.key] = records.get(chain.key) or ChainRecord()
                part = BlockSpan.of(chain, chain.entry, release)
                if (loaded := parts.loaded.get(part)) is None:
                    why = parts.failed.get(part, "its own blocks are not loaded yet")
                else:
                    score_bytes = row_bytes(release.export.signature.outputs[0])
                    sent = max((row_bytes(tensor_before(release.export, hop.first)) + ROW_EXTRA_BYTES for hop in chain.hops), default=0)
                    way = EntryWay(chain, loaded.session, loaded.flops, score_bytes, MAX_TENSOR_BYTES // max(1, sent + score_bytes))
                    if not chain.hops:
                        self.alone[version] = way
                    if not (why := record.why if now < record.rests_until else self._unready(chain)):
                        self.best.setdefault(version, way)
                if version not in self.best:
                    assert why is not None
                    troubles.append(why)
                    self.awaited += [hop.task for hop in chain.hops if hop.task in self.live and not self._is_ready_at(hop.task, chain)]
            if troubles or version not in self.best:
                self.troubles[version] = troubles[0] if troubles else "the coordinator has not chosen its cut yet"

    def rested_at(self, now: float) -> float | None:
        """The next end of a pause."""
        return min((record.rests_until for record in self.records.values() if record.rests_until > now), default=None)

    def _is_ready_at(self, task: str, chain: SegmentChain) -> bool:
        return task in self.said and chain.key in self.said[task].ready

    def _unready(self, chain: SegmentChain) -> str | None:
        for hop in chain.hops:
            if not self._is_ready_at(hop.task, chain):
                return f"{hop.task} {'has not reported that it is ready' if hop.task in self.live else 'does not run'}"
        return None
