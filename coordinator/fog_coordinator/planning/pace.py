"""Keeps a job from waiting for the worst of its nodes: a codec for thin links, and smaller batches for slow nodes.

Both are chosen from a model of one round, in which a node receives the weights, trains, and sends its update. Both
change the job's result, so a fleet must be clearly unequal or thin, by more than a measurement is noisy. This module
does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from statistics import median_low
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from fog_common.wire.types import IdOrNone, Items, ShortStr, Text
from fog_coordinator.planning.training_cost import compute_s
from fog_learning.core.op import CODEC_FLOPS
from fog_learning.core.round_settings import StarSettings
from fog_learning.job.node_profile import NodeProfile
from fog_learning.job.sections import JobFile
from fog_learning.models import ModelSpec
from fog_learning.protocols.star.requirements import requirements

THIN_LINK_BYTES_S: Final = 2e6
"""Below ordinary WiFi, and above most mobile uplinks."""
MILDEST_CODEC: Final = 0.25
"""The fraction of the bytes that 8 bits leave."""
MIN_SLOWNESS: Final = 2.0
"""How many times longer than the median node a slow one computes."""
MIN_SAVED_FRACTION: Final = 0.2
MIN_SAVED_S: Final = 0.1
"""A choice must shorten a round by that fraction, and by these seconds."""


class Pace(Struct, frozen=True, omit_defaults=True):
    """What the coordinator has chosen for a job."""

    keys: Items[ShortStr] = ()
    """Those of `compression` and `train.batch_shares` that it has set."""
    thin_node: IdOrNone = ""
    """The node whose link a codec would help most, or '' if no link needs one."""
    no_codec_reason: Text = ""
    """Why the job has no codec although it has a `thin_node`."""
    is_final: bool = False
    """Whether the choice was made with the workers' measurements."""
    has_late_codec: bool = False
    """Whether the codec came while the job was running."""


def _saves_enough(before_s: float, after_s: float) -> bool:
    return before_s - after_s >= max(MIN_SAVED_S, MIN_SAVED_FRACTION * before_s)


class RoundModel:
    """The modelled round of a job that averages its nodes' models, whatever way they take."""

    def __init__(
        self, file: JobFile, spec: ModelSpec, nodes: Sequence[NodeProfile], root: NodeProfile, min_share: float
    ) -> None:
        """`nodes` have the data, `root` aggregates, and no node's batches may shrink below `min_share`."""
        plan = StarSettings(**{key: file.method[key] for key in ("local_steps", "layers") if key in file.method})
        training = requirements(replace(file, stated_compression=None), plan, spec, len(nodes), 0)[0].cycle[0]
        self.model_bytes = training.bytes
        self._codec_flops = CODEC_FLOPS * spec.parameters
        self._batch_size = file.train.batch_size
        self._min_share = min_share
        self._nodes = nodes
        self._root = root
        self._compute_s = {node.node: compute_s(training, node) for node in nodes}
        self._batch_s = {node.node: training.batch_flops / node.flops for node in nodes}
        """The part of a node's computation that shrinks with its batches."""

    def thin_node(self) -> str:
        """Return the node with the thinnest link if a codec would clearly shorten the round, and otherwise ''."""
        thinnest = min([*self._nodes, self._root], key=lambda profile: profile.bytes_s)
        is_thin = thinnest.bytes_s < THIN_LINK_BYTES_S
        return thinnest.node if is_thin and _saves_enough(self.balance(1.0)[0], self.balance(MILDEST_CODEC)[0]) else ""

    def balance(self, byte_fraction: float) -> tuple[float, dict[str, float]]:
        """Return the seconds of a round, and the share of each node that needs smaller batches to keep up.

        `byte_fraction` is what the job's codec leaves of the bytes, and 1 without one.
        """
        answer_s = {node.node: self._compute_s[node.node] + self._link_s(node, byte_fraction) for node in self._nodes}
        # A node that was never measured has only the typical speed of its tier.
        measured = {node.node: self._compute_s[node.node] for node in self._nodes if node.effective_facts.flops}
        slow_s = MIN_SLOWNESS * median_low(measured.values() or [0.0])
        round_s = max(
            seconds - (1 - self._min_share) * self._batch_s[name] * (measured.get(name, -1.0) >= slow_s)
            for name, seconds in answer_s.items()
        )
        if not _saves_enough(max(answer_s.values()), round_s):
            return max(answer_s.values()), {}
        min_rows = ceil(self._min_share * self._batch_size)
        rows = {
            name: max(min_rows, round(self._batch_size * (1 - (seconds - round_s) / self._batch_s[name])))
            for name, seconds in answer_s.items()
            if seconds > round_s
        }
        return round_s, {name: count / self._batch_size for name, count in rows.items() if count < self._batch_size}

    def _link_s(self, node: NodeProfile, byte_fraction: float) -> float:
        if node.node == self._root.node:
            return 0.0
        # The root sends one model for all, and receives the updates one after another.
        byte_s = max(2 / node.bytes_s, (1 + len(self._nodes)) / self._root.bytes_s)
        codec_s = self._codec_flops * (1 / node.flops + 1 / self._root.flops) if byte_fraction < 1 else 0.0
        return node.rtt_s + byte_fraction * self.model_bytes * byte_s + codec_s
