"""Keeps a job from waiting for the worst of its nodes: a codec for thin links, and smaller batches for slow nodes.

Both are chosen from a model of one round, in which a node receives the weights, trains, and sends its update. Both
change the job's result, so a fleet must be clearly unequal or thin, by more than a measurement is noisy. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from statistics import median_low
from typing import Annotated, Final, NamedTuple

from msgspec import Meta, Struct
from msgspec.structs import replace

from fog_common.wire.types import MAX_ITEMS, IdOrNone, ShortStr, Text
from fog_coordinator.planning.training_cost import compute_s
from fog_learning.core.op import CODEC_FLOPS
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.star.requirements import requirements

THIN_LINK_BYTES_S: Final = 2e6
"""Below ordinary WiFi, and above most mobile uplinks."""
CODEC_RATIO: Final = 4.0
"""What the mildest codec divides the bytes by."""
MIN_SLOWNESS: Final = 2.0
"""How many times longer than the median node a slow one computes."""
MIN_SAVED_FRACTION: Final = 0.2
MIN_SAVED_S: Final = 0.1
"""A choice must shorten a round by that fraction, and by these seconds."""


class Pace(Struct, frozen=True, omit_defaults=True):
    """What the coordinator has chosen for a job."""

    keys: Annotated[tuple[ShortStr, ...], Meta(max_length=MAX_ITEMS)] = ()
    """Those of `compression` and `train.batch_shares` that it has set."""
    thin_node: IdOrNone = ""
    """The node whose link a codec would help most, or '' if no link needs one."""
    no_codec_reason: Text = ""
    """Why the job has no codec although it has a `thin_node`."""
    is_final: bool = False
    """Whether the choice was made with the workers' measurements."""


class _NodeRound(NamedTuple):
    """The modelled seconds of one node's round. `batch_s` is the part that shrinks with its batches."""

    profile: NodeProfile
    fixed_s: float
    batch_s: float
    transfer_s: float

    def seconds(self, share: float = 1.0) -> float:
        return self.fixed_s + share * self.batch_s + self.transfer_s


def _saves_enough(before_s: float, after_s: float) -> bool:
    return before_s - after_s >= max(MIN_SAVED_S, MIN_SAVED_FRACTION * before_s)


class RoundModel:
    """The modelled round of a job that averages its nodes' models, whatever way they take."""

    def __init__(
        self, file: JobFile, spec: ModelSpec, nodes: Sequence[NodeProfile], root: NodeProfile, min_share: float
    ) -> None:
        """`nodes` have the data, `root` aggregates, and no node's batches may shrink below `min_share`."""
        plan = StarSettings(**{key: file.method[key] for key in ("local_steps", "layers") if key in file.method})
        full, empty = (
            requirements(
                replace(file, train=replace(file.train, batch_size=rows), stated_compression=None),
                plan,
                spec,
                len(nodes),
                0,
            )[0].cycle[0]
            for rows in (file.train.batch_size, 0)
        )
        self.model_bytes = full.bytes
        self._codec_flops = CODEC_FLOPS * spec.parameters
        self._batch_size = file.train.batch_size
        self._min_share = min_share
        self._root = root
        self._nodes = [
            _NodeRound(node, compute_s(empty, node), compute_s(full, node) - compute_s(empty, node), 0.0)
            for node in nodes
        ]

    def thin_node(self) -> str:
        """Return the node with the thinnest link if a codec would clearly shorten the round, and otherwise ''."""
        remote = [node.profile for node in self._nodes if node.profile.node != self._root.node]
        thinnest = min([*remote, self._root], key=lambda profile: profile.bytes_s)
        if thinnest.bytes_s >= THIN_LINK_BYTES_S:
            return ""
        plain_s, compressed_s = (self._balance(is_compressed)[0] for is_compressed in (False, True))
        return thinnest.node if _saves_enough(plain_s, compressed_s) else ""

    def batch_shares(self, is_compressed: bool) -> dict[str, float]:
        """Return the share of each node that needs smaller batches to answer when the others do."""
        return self._balance(is_compressed)[1]

    def _balance(self, is_compressed: bool) -> tuple[float, dict[str, float]]:
        """Return the seconds of a round in which the slow nodes have smaller batches, and their shares."""
        nodes = [self._with_transfer(node, is_compressed) for node in self._nodes]
        full_s = max(node.seconds() for node in nodes)
        # A node that was never measured has only the typical speed of its tier.
        compute_by_node = {
            node.profile.node: node.fixed_s + node.batch_s for node in nodes if node.profile.effective_facts.flops
        }
        slow_s = MIN_SLOWNESS * median_low(compute_by_node.values() or [0.0])
        slow = {name for name, seconds in compute_by_node.items() if seconds >= slow_s}
        round_s = max(node.seconds(self._min_share if node.profile.node in slow else 1.0) for node in nodes)
        if not _saves_enough(full_s, round_s):
            return full_s, {}
        rows_by_node = {
            node.profile.node: round(self._batch_size * (round_s - node.seconds(0.0)) / node.batch_s)
            for node in nodes
            if node.seconds() > round_s
        }
        min_rows = ceil(self._min_share * self._batch_size)
        return round_s, {
            name: max(rows, min_rows) / self._batch_size
            for name, rows in rows_by_node.items()
            if rows < self._batch_size
        }

    def _with_transfer(self, node: _NodeRound, is_compressed: bool) -> _NodeRound:
        profile = node.profile
        if profile.node == self._root.node:
            return node
        # The root sends one model for all, and receives the updates one after another.
        byte_s = max(2 / profile.bytes_s, (1 + len(self._nodes)) / self._root.bytes_s)
        transfer_s = self.model_bytes * byte_s
        if is_compressed:
            transfer_s = transfer_s / CODEC_RATIO + self._codec_flops * (1 / profile.flops + 1 / self._root.flops)
        return node._replace(transfer_s=transfer_s + profile.rtt_s)
