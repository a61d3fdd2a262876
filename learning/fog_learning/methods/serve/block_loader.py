"""Decides which blocks a serving node loads, times and drops, when a model is split across several nodes.

A *span* of consecutive blocks is loaded as one inference session. Each block is also timed on its own, so that the
coordinator can choose where to cut the model.

The loader does no I/O. It runs one op at a time, concurrently with inference. An op's param `flops` only declares its
estimated cost, and does not change what it computes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec import Struct

from fog_common.runtime.machine import OpCompleted, OpFailed, OpParams, Ref, RunOpWithArgument
from fog_common.wire.serving.deployment import Release
from fog_common.wire.serving.split import SegmentChain
from fog_learning.core.op import WEIGHT_PASS_FLOPS
from fog_learning.methods.serve.plan import Plan
from fog_learning.methods.serve.versions import gives_same_inference_sessions
from fog_learning.serving.inference.split_settings import block_flops, run_rows

TIMING_SAMPLES: Final = 3
"""How many ops time a block. The shortest one counts.

The same number of empty ops measures the overhead of an op. It is subtracted, because a span pays it only once.
"""
TARGET_TIMING_FLOPS: Final = 4e6
MAX_TIMING_RUNS: Final = 32
"""A small block is run several times in one op, so that its time stands out from the op's overhead."""
BLOCK_OP_TAG: Final = "parts"
"""The first element of the tag of each op that loads or times blocks."""


class BlockSpan(Struct, frozen=True, array_like=True, gc=False):
    """The blocks of a version from `first` up to, but not including, `end`."""

    version: int
    first: int
    end: int

    @classmethod
    def of(cls, chain: SegmentChain, task: str, release: Release) -> BlockSpan:
        """Return the span that `task` computes in `chain`, the sequence of tasks that together run the model."""
        blocks = chain.blocks_of(task, release.export.block_count)
        return cls(chain.version, blocks.start, blocks.stop)


class LoadedSpan(Struct, frozen=True, gc=False):
    session: Ref
    flops: float
    """The FLOPs needed for one row."""


class BlockTimes(Struct):
    """The measured times of one version's blocks.

    Each block is timed once. After that only one reference block is timed again, and all times are scaled by how much
    it has slowed down.
    """

    seconds: dict[int, float] = {}
    """For each block, the time to compute one row, before `slowdown` is applied."""
    op_seconds: dict[int, float] = {}
    """For each block, the duration of the op that timed it, including overhead."""
    recent_slowdowns: list[float] = []
    """The reference block's last two op durations, each divided by its first one."""
    stale: bool = False
    """Whether the reference block is due to be timed again."""

    @property
    def slowdown(self) -> float:
        return min(self.recent_slowdowns, default=1.0)


def _streams(release: Release) -> bool:
    return bool(release.split and release.split.streams)


class BlockLoader(Struct):
    """Tracks the spans that a node's serving task needs and has loaded, and issues the ops that load and time them.

    The methods' `plan` holds the serving job's settings.
    """

    releases: dict[int, Release] = {}
    desired_spans: list[BlockSpan] = []
    """The spans to load, with the most urgent first."""
    loaded: dict[BlockSpan, LoadedSpan] = {}
    failed: dict[BlockSpan, str] = {}
    times: dict[int, BlockTimes] = {}
    timing_samples: list[float] = []
    """The op durations so far for `span_being_timed`: first of the ops that run it, then of the empty ones."""
    span_being_timed: BlockSpan | None = None
    timed_at: float = 0.0
    busy_span: BlockSpan | None = None
    op_is_outdated: bool = False
    """Whether the op in progress was started for a release that has since been replaced."""
    attempt: int = 0
    """The number of the coordinator's current try at rolling out a version."""

    def set_desired(self, releases: Mapping[int, Release], desired_spans: Iterable[BlockSpan], attempt: int) -> None:
        """Set the releases and spans that the task needs, and drop the rest.

        A span that has failed is tried again in a new rollout attempt, or when its files are downloaded again.
        """
        unchanged_versions = {
            version
            for version, release in releases.items()
            if version in self.releases and gives_same_inference_sessions(release, self.releases[version])
        }
        for version in unchanged_versions:
            if _streams(releases[version]) != _streams(self.releases[version]):
                whole = BlockSpan(version, 0, releases[version].export.block_count)
                self.loaded.pop(whole, None)
                self.op_is_outdated |= self.busy_span == whole
        self.releases = dict(releases)
        self.desired_spans = list(dict.fromkeys(desired_spans))
        self.times = {
            version: self.times[version] if version in unchanged_versions else BlockTimes() for version in releases
        }
        self.failed = {
            span: reason
            for span, reason in self.failed.items()
            if span.version in unchanged_versions and attempt == self.attempt and self._has_files(span)
        }
        if self.busy_span is not None and self.busy_span.version not in unchanged_versions:
            self.op_is_outdated = True
        self.attempt = attempt
        self._drop_unneeded(unchanged_versions)

    def retime_if_due(self, plan: Plan, every_s: float, now: float) -> list[RunOpWithArgument]:
        """Time each version's reference block again if `every_s` seconds have passed. An `every_s` of 0 means never."""
        is_due = every_s > 0 and now - self.timed_at >= every_s
        if not is_due:
            return []
        self.timed_at = now
        for times in self.times.values():
            times.stale = True
        return self.next_op(plan)

    def next_op(self, plan: Plan, sessions_in_use: Iterable[Ref] = ()) -> list[RunOpWithArgument]:
        """Return the next op, if one is due and none is running. Desired spans are loaded before any block is timed.

        Nothing is loaded while a dropped session is still in use, because the node may lack room for both.
        """
        if self.busy_span is not None or self.lacks_any(sessions_in_use):
            return []
        loadable_spans = (
            span
            for span in self.desired_spans
            if span not in self.loaded and span not in self.failed and self._has_files(span)
        )
        span = next(loadable_spans, None) or next(self._spans_to_time(), None)
        if span is None:
            return []
        release = self.releases[span.version]
        self.busy_span = span
        if (loaded := self.loaded.get(span)) is not None:
            measures_overhead = span == self.span_being_timed and len(self.timing_samples) >= TIMING_SAMPLES
            runs = 0 if measures_overhead else self._timing_runs(span)
            return [
                RunOpWithArgument(
                    "time_blocks",
                    {"session": loaded.session},
                    (BLOCK_OP_TAG, "time"),
                    {"flops": runs * loaded.flops},
                    argument=runs,
                    concurrent=True,
                )
            ]
        # WEIGHT_PASS_FLOPS is the cost of moving one weight through memory. Loading is charged that for each byte.
        flops = WEIGHT_PASS_FLOPS * sum(file.size_bytes for file in release.files_of(range(span.first, span.end)))
        params: OpParams = {
            "first": span.first,
            "end": span.end,
            "max_batch": min(plan.max_batch, run_rows(release.export)),
            "run_bytes": plan.run_mb << 20,
            "flops": flops,
        }
        return [RunOpWithArgument("load_blocks", {}, (BLOCK_OP_TAG, "load"), params, argument=release, concurrent=True)]

    def lacks_any(self, sessions: Iterable[Ref]) -> bool:
        return not {loaded.session for loaded in self.loaded.values()}.issuperset(sessions)

    def on_op_ended(self, event: OpCompleted | OpFailed) -> bool:
        """Record the op's result, and return whether the task should report its state to the coordinator at once.

        A report also frees the inference sessions of dropped spans.
        """
        assert self.busy_span is not None
        span = self.busy_span
        outdated = self.op_is_outdated
        self.busy_span = None
        self.op_is_outdated = False
        if outdated:
            return True
        if isinstance(event, OpFailed):
            self.failed[span] = event.why
        elif event.tag == (BLOCK_OP_TAG, "time"):
            return self._record_timing(span, event.seconds) or span not in self.loaded  # it may have been dropped
        elif (session := event.refs.get("session")) is None:
            self.failed[span] = event.result  # without a session, the result is the reason
        else:
            flops_by_block = block_flops(self.releases[span.version].export)
            self.loaded[span] = LoadedSpan(session, sum(flops_by_block[span.first : span.end]))
            self._drop_unneeded(self.releases)
        return True

    @property
    def loading_finished(self) -> bool:
        return all(span in self.loaded or span in self.failed for span in self.desired_spans)

    @property
    def is_idle(self) -> bool:
        """Whether no file is being downloaded and no op is running.

        The task measures its network links only then, because either would make them seem slower.
        """
        # A release's `split` lists the `blocks` that this node should download, and those that it has stored.
        splits = (release.split for release in self.releases.values() if release.split is not None)
        return self.busy_span is None and all(len(split.stored_blocks) >= len(split.blocks) for split in splits)

    @property
    def loading_version(self) -> int:
        """The version whose blocks are being loaded, or 0 if there is none."""
        return self.busy_span.version if self.busy_span is not None and self.busy_span not in self.loaded else 0

    @property
    def stored_versions(self) -> tuple[int, ...]:
        splits = {version: release.split for version, release in self.releases.items() if release.split}
        return tuple(version for version, each in splits.items() if 0 < len(each.blocks) == len(each.stored_blocks))

    def failures(self) -> dict[int, str]:
        return {span.version: reason for span, reason in self.failed.items()}

    def block_seconds(self) -> dict[int, dict[int, float]]:
        """Return the current estimate of each block's time for one row, by version and block."""
        return {
            version: {block: seconds * times.slowdown for block, seconds in times.seconds.items()}
            for version, times in self.times.items()
        }

    def _stored_blocks(self, version: int) -> tuple[int, ...]:
        split = self.releases[version].split
        return () if split is None else split.stored_blocks

    def _blocks_to_time(self, version: int) -> Sequence[int]:
        """A node that is short of memory times only the blocks that it holds anyway."""
        split = self.releases[version].split
        if split is None or not split.is_tight:
            return self._stored_blocks(version)
        spans = [span for span in self.desired_spans if span.version == version and span in self.loaded]
        return () if split.streams else sorted({block for span in spans for block in range(span.first, span.end)})

    def _has_files(self, span: BlockSpan) -> bool:
        return set(range(span.first, span.end)).issubset(self._stored_blocks(span.version))

    def _timing_runs(self, span: BlockSpan) -> int:
        flops = block_flops(self.releases[span.version].export)[span.first]
        runs = int(TARGET_TIMING_FLOPS / max(1.0, flops))
        return max(1, min(MAX_TIMING_RUNS, runs))

    def _spans_to_time(self) -> Iterator[BlockSpan]:
        for version, times in self.times.items():
            spans = [
                BlockSpan(version, block, block + 1)
                for block in self._blocks_to_time(version)
                if block not in times.seconds
            ]
            if times.stale:
                spans += self._reference_spans(version)
            yield from (span for span in spans if span not in self.failed)

    def _reference_spans(self, version: int) -> list[BlockSpan]:
        """Return the reference block as a list of one span, or an empty list if no block has been timed.

        It is the block with the longest time relative to its size, since it has to stay in memory.
        """
        seconds = self.times[version].seconds
        files_of = self.releases[version].files_of
        blocks = sorted(
            (block for block in self._blocks_to_time(version) if block in seconds),
            key=lambda block_index: -seconds[block_index] / (1 + files_of([block_index])[0].size_bytes),
        )
        return [BlockSpan(version, block, block + 1) for block in blocks[:1]]

    def _record_timing(self, span: BlockSpan, seconds: float) -> bool:
        """Record the duration of one timing op, and return whether to report at once.

        A block's first timing has a second set of samples, which measures the op's overhead. Times are divided by the
        node's current slowdown, so that blocks which were timed at different moments can be compared.
        """
        earlier_samples = self.timing_samples if span == self.span_being_timed else []
        self.timing_samples = [*earlier_samples, max(seconds, 1e-9)]
        self.span_being_timed = span
        times = self.times[span.version]
        is_retiming = span.first in times.seconds
        samples_needed = TIMING_SAMPLES if is_retiming else 2 * TIMING_SAMPLES
        if len(self.timing_samples) < samples_needed:
            return False
        shortest_s = min(self.timing_samples[:TIMING_SAMPLES])
        self.span_being_timed = None
        if is_retiming:
            times.recent_slowdowns = [*times.recent_slowdowns[-1:], shortest_s / times.op_seconds[span.first]]
            times.stale = False
        else:
            times.op_seconds[span.first] = shortest_s / times.slowdown
            overhead_s = min(self.timing_samples[TIMING_SAMPLES:])
            times.seconds[span.first] = max(0.0, shortest_s - overhead_s) / self._timing_runs(span) / times.slowdown
        self._drop_unneeded(self.releases)
        return not is_retiming  # the report frees the block's session

    def _drop_unneeded(self, versions: Iterable[int]) -> None:
        versions = set(versions)
        needed_spans = {
            *self.desired_spans,
            next(self._spans_to_time(), None),
            *(span for version in self.times for span in self._reference_spans(version)),
        }
        self.loaded = {
            span: loaded for span, loaded in self.loaded.items() if span in needed_spans and span.version in versions
        }
