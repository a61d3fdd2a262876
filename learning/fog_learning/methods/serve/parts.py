"""The blocks of one node: which to load or to time next, and which to drop. One op at a time, aside."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import Failed, OpNumbers, Ran, Ref, RunOn
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.split import SegmentChain
from fog_learning.core.op import TOUCH_FLOPS
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.versions import same_session
from fog_learning.serving.inference.split_settings import block_flops

SAMPLES: Final = 3
"""Ops of which the shortest gives a block's time. As many ops without a run give the op's own cost, which a segment pays only once."""
TIMED_FLOPS: Final = 4e6
MOST_RUNS: Final = 32
"""A small block runs several times in one op, so that its time stands out from the op's own cost."""
TAG: Final = "parts"


class BlockSpan(Struct, frozen=True, array_like=True, gc=False):
    """The blocks from `first` to before `end` of a version: one session."""

    version: int
    first: int
    end: int

    @classmethod
    def of(cls, chain: SegmentChain, task: str, release: Release) -> BlockSpan:
        blocks = chain.blocks_of(task, len(release.export.borders))
        return cls(chain.version, blocks.start, blocks.stop)


class LoadedPart(Struct, frozen=True, gc=False):
    session: Ref
    flops: float
    """Of one row."""


class BlockTimes(Struct):
    """Of one version. Each block is timed once; later only one of them, by which all are scaled."""

    seconds: dict[int, float] = {}
    ops_s: dict[int, float] = {}
    """Of the ops that have timed them."""
    paces: list[float] = []
    """The last two times of that block's op over its first one."""
    stale: bool = False

    @property
    def pace(self) -> float:
        return min(self.paces, default=1.0)


class NodeParts(Struct):
    releases: dict[int, Release] = {}
    wanted: list[BlockSpan] = []
    """The most urgent first."""
    loaded: dict[BlockSpan, LoadedPart] = {}
    failed: dict[BlockSpan, str] = {}
    times: dict[int, BlockTimes] = {}
    samples: list[float] = []
    """Of the block that is being timed: seconds of its ops, first of those with runs."""
    timed: BlockSpan | None = None
    timed_at: float = 0.0
    busy: BlockSpan | None = None
    outdated: bool = False
    """The op under way began for a release that has been replaced."""
    attempt: int = 0

    def want(self, releases: Mapping[int, Release], wanted: Iterable[BlockSpan], attempt: int) -> None:
        """A part that has failed gets another try with a new attempt, or when its files are fetched anew."""
        same = {version for version, release in releases.items() if version in self.releases and same_session(release, self.releases[version])}
        self.releases, self.wanted = dict(releases), list(dict.fromkeys(wanted))
        self.times = {version: self.times[version] if version in same else BlockTimes() for version in releases}
        self.failed = {part: why for part, why in self.failed.items() if part.version in same and attempt == self.attempt and self._has_files(part)}
        self.outdated |= self.busy is not None and self.busy.version not in same
        self.attempt = attempt
        self._drop(same)

    def time_again(self, plan: Plan, every_s: float, now: float) -> list[RunOn]:
        """Time a block of each version again, unless that was done within `every_s`; 0: never."""
        if not 0 < every_s <= now - self.timed_at:
            return []
        self.timed_at = now
        for times in self.times.values():
            times.stale = True
        return self.begin(plan)

    def begin(self, plan: Plan) -> list[RunOn]:
        """The next op, if one is due."""
        if self.busy is not None:
            return []
        parts = (part for part in self.wanted if part not in self.loaded and part not in self.failed and self._has_files(part))
        if (part := next(parts, None) or next(self._untimed(), None)) is None:
            return []
        self.busy, release = part, self.releases[part.version]
        if (loaded := self.loaded.get(part)) is not None:
            runs = self._runs(part) if part != self.timed or len(self.samples) < SAMPLES else 0
            return [RunOn("time_blocks", {"session": loaded.session}, (TAG, "time"), {"flops": runs * loaded.flops}, argument=runs, aside=True)]
        flops = TOUCH_FLOPS * sum(file.size_bytes for file in release.files_of(range(part.first, part.end)))
        numbers: OpNumbers = {"first": part.first, "end": part.end, "max_batch": plan.max_batch, "flops": flops}
        return [RunOn("load_blocks", {}, (TAG, "load"), numbers, argument=release, aside=True)]

    def end(self, event: Ran | Failed) -> bool:
        """Take the end of the op; returns whether a report is due at once, with which dropped sessions are freed, too."""
        assert self.busy is not None
        part, outdated, self.busy, self.outdated = self.busy, self.outdated, None, False
        if outdated:
            return True
        if isinstance(event, Failed):
            self.failed[part] = event.why
        elif event.tag == (TAG, "time"):
            return self._sample(part, event.seconds)
        elif (session := event.refs.get("session")) is None:
            self.failed[part] = event.result
        else:
            self.loaded[part] = LoadedPart(session, sum(block_flops(self.releases[part.version].export)[part.first : part.end]))
            self._drop(self.releases)
        return True

    @property
    def settled(self) -> bool:
        return all(part in self.loaded or part in self.failed for part in self.wanted)

    @property
    def calm(self) -> bool:
        """No file is on its way and no op runs, either of which would make a link seem slower."""
        splits = (release.split for release in self.releases.values() if release.split is not None)
        return self.busy is None and all(len(split.present) >= len(split.blocks) for split in splits)

    @property
    def loading(self) -> int:
        """As in ServingState."""
        return self.busy.version if self.busy is not None and self.busy not in self.loaded else 0

    def failures(self) -> dict[int, str]:
        return {part.version: why for part, why in self.failed.items()}

    def block_s(self) -> dict[int, dict[int, float]]:
        """As in SplitState."""
        return {version: {block: each * times.pace for block, each in times.seconds.items()} for version, times in self.times.items()}

    def _present(self, version: int) -> tuple[int, ...]:
        split = self.releases[version].split
        return () if split is None else split.present

    def _has_files(self, part: BlockSpan) -> bool:
        return set(range(part.first, part.end)).issubset(self._present(part.version))

    def _runs(self, part: BlockSpan) -> int:
        return max(1, min(MOST_RUNS, int(TIMED_FLOPS / max(1.0, block_flops(self.releases[part.version].export)[part.first]))))

    def _untimed(self) -> Iterator[BlockSpan]:
        for version, times in self.times.items():
            parts = [BlockSpan(version, block, block + 1) for block in self._present(version) if block not in times.seconds]
            parts += self._reference(version) if times.stale else []
            yield from (part for part in parts if part not in self.failed)

    def _reference(self, version: int) -> list[BlockSpan]:
        """The block that is timed again: the one that computes longest for its memory. [] if none has a time."""
        seconds, files = self.times[version].seconds, list(self.releases[version].export.blocks.values())
        blocks = sorted((block for block in self._present(version) if block in seconds), key=lambda at: -seconds[at] / (1 + files[at].size_bytes))
        return [BlockSpan(version, block, block + 1) for block in blocks[:1]]

    def _sample(self, part: BlockSpan, seconds: float) -> bool:
        self.samples, self.timed = [*(self.samples if part == self.timed else ()), max(seconds, 1e-9)], part
        times = self.times[part.version]
        if len(self.samples) < (SAMPLES if (again := part.first in times.seconds) else 2 * SAMPLES):
            return False
        shortest, self.timed = min(self.samples[:SAMPLES]), None
        if again:
            times.paces, times.stale = [*times.paces[-1:], shortest / times.ops_s[part.first]], False
        else:
            times.ops_s[part.first] = shortest / times.pace
            times.seconds[part.first] = max(0.0, shortest - min(self.samples[SAMPLES:])) / self._runs(part) / times.pace
        self._drop(self.releases)
        return not again  # the report frees the block's session

    def _drop(self, versions: Iterable[int]) -> None:
        versions = set(versions)
        kept = {*self.wanted, next(self._untimed(), None), *(part for version in self.times for part in self._reference(version))}
        self.loaded = {part: loaded for part, loaded in self.loaded.items() if part in kept and part.version in versions}
