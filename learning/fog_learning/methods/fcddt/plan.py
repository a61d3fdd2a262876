"""The `method` section of a job of `fcddt`, and the parts into which it cuts a model."""

from __future__ import annotations

import math
from typing import Annotated, Final, Literal

from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.types import RatioBelowOne, StrictStruct
from fog_learning.core.costs.cut_codecs import CutCodec
from fog_learning.core.method import AUTO
from fog_learning.job.sections import Count

MAX_CUTS: Final = 32
MAX_MICRO_BATCHES: Final = 256
MIN_MICRO_BATCH_VALUES: Final = 1 << 15
"""With fewer values at a cut, a micro-batch's messages and ops cost more than its overlap gains."""
WEIGHT_PASS_FLOPS: Final = 110
"""What a further micro-batch costs for each weight, in FLOPs of a forward pass. Measured with a ResNet-18 on one core."""


class Plan(StrictStruct):
    cut: int | str | Annotated[tuple[int | str, ...], Meta(min_length=1, max_length=MAX_CUTS)] = 1
    """Where the model is cut into the front, which runs on the nodes, and the trunk. Give the number of blocks in the
    front, or the name of its last block. In a list, each further entry begins a stage on another node. With `auto`,
    the coordinator chooses the cuts from the nodes' memory, speeds and links.
    """
    backward: Literal["cut_gradient", "frozen_front"] = "cut_gradient"
    """With `cut_gradient`, the trunk sends back the gradient at the cut, and the whole model is trained. With
    `frozen_front`, only the trunk is trained, and no gradients are sent back.
    """
    round_steps: Count = 20
    """The number of steps in a round. After each round, the job writes a checkpoint and evaluates the model."""
    sync_every: Count = 1
    """The number of steps between averages of the nodes' fronts. It must divide `round_steps`. With 1, training is
    equivalent to training the uncut model. Larger values send less, but let the fronts drift apart.
    """
    u_shaped: bool = False
    """If `true`, the last `tail` blocks and the loss also run on the nodes, so that the labels are not sent. The
    gradients can still reveal them.
    """
    tail: Count = 1
    """With `u_shaped`, the number of blocks at the end of the model that run on the nodes."""
    straggler_rate: RatioBelowOne = 0.0
    """The fraction of the live nodes that a step need not wait for. If the nodes' data differs, a value above 0 biases
    the model towards the fast nodes.
    """
    wire: CutCodec = "float32"
    """The codec for activations and their gradients. `float32` sends them exactly, in the job's `train.dtype`.
    `float16`, `int8` and codecs such as `{quantize: 4}` or `{topk: 0.1}` send fewer bytes, but lose precision.
    """
    micro_batches: Annotated[int, Meta(ge=1, le=MAX_MICRO_BATCHES)] | Literal["auto"] = "auto"
    """The number of pieces into which a node divides its batch, so that the parts of the model work at the same time
    and hold fewer activations. It does not change the result. `auto` takes up to 16, and fewer if the activations are
    small beside the weights. A network that mixes the rows of a batch, as BatchNorm does, always keeps whole batches.
    """
    inexact_batchnorm: bool = False
    """If `true`, several nodes may train a layer that mixes the rows of a batch, such as BatchNorm. Each then
    normalises by its own rows, and their statistics are averaged. That costs accuracy if the nodes' data differs.
    """
    blocks: tuple[str, ...] | UnsetType = UNSET
    """Do not set this yourself. An upgrade records here the blocks by which a running job has cut a custom module."""

    @property
    def is_front_frozen(self) -> bool:
        return self.backward == "frozen_front"

    @property
    def takes_local_steps(self) -> bool:
        """Whether the nodes take local optimiser steps between syncs."""
        return self.sync_every > 1 and not self.is_front_frozen

    @property
    def is_chain(self) -> bool:
        """Whether no node is to hold the whole model, not even to evaluate it."""
        return isinstance(self.cut, tuple)

    @property
    def cuts(self) -> tuple[int | str, ...]:
        return self.cut if isinstance(self.cut, tuple) else (self.cut,)

    @property
    def stage_tasks(self) -> tuple[str, ...]:
        count = len(self.cuts) - 1
        return ("stage",) if count == 1 else tuple(f"stage-{index}" for index in range(count))

    def micro_batch_count(self, batch: int, fronts: int, cut_values: int, flops_per_weight: float) -> int:
        """Return into how many pieces a front divides its batch. The values at the widest cut and FLOPs are one row's.

        With n micro-batches and k cuts, a step takes n + k times a part's work on one, which includes a pass over its
        weights. That is least if n is the root of k times the ratio of a step's FLOPs to that pass.
        """
        if self.micro_batches != "auto":
            return min(batch, self.micro_batches)
        if self.is_front_frozen and not self.stage_tasks:  # such a front runs a whole step ahead
            return 1
        fastest = math.sqrt(len(self.cuts) * batch * fronts * flops_per_weight / WEIGHT_PASS_FLOPS)
        return max(1, int(min(fastest, batch, max(4, 16 // fronts), batch * cut_values // MIN_MICRO_BATCH_VALUES)))

    def window(self, part: int) -> int:
        """Return how many micro-batches a part may hold between their forward and their backward pass.

        That is one for itself and each part behind it (1F1B, Narayanan et al. 2019), and one in reserve at the front.
        With a codec the links are slow, so each of them counts too.
        """
        parts_behind = len(self.cuts) + self.u_shaped - part
        return 1 + parts_behind * (1 if self.wire == "float32" else 2) + (part == 0)

    def allows_sole_front(self, fronts: int, is_front_tied: bool) -> bool:
        """Whether the only front steps its weights itself, and sends them with the optimiser state once a round.

        That is exact too, but a round is repeated if the front is lost, as it is for a stage.
        """
        syncs_every_step = not self.is_front_frozen and self.sync_every == 1 < self.round_steps
        return self.is_chain and fronts == 1 and syncs_every_step and not is_front_tied

    def with_sole_front(self, is_sole: bool) -> Plan:
        return replace(self, sync_every=self.round_steps) if is_sole else self

    def is_sync(self, step: int) -> bool:
        """Whether the nodes' fronts are averaged after this step."""
        return step % self.sync_every == 0

    def quorum_size(self, live_count: int) -> int:
        """Return how many of `live_count` fronts a step waits for."""
        # The 1e-9 keeps a floating-point error from rounding a whole number up.
        return max(1, math.ceil((1.0 - self.straggler_rate) * live_count - 1e-9))


def cut_points(plan: Plan, blocks: tuple[str, ...]) -> tuple[int, ...]:
    """Return the first block of the trunk, of each stage and of the tail. Raise ConfigError for an impossible cut.

    A worker sees `auto` only while it measures the model, and then there is only the tail's.
    """
    names = ", ".join(blocks)
    if len(blocks) < 2:
        raise ConfigError(
            f"method.cut: the model has one block with weights ({names}), and a cut needs two; "
            "choose a method that trains it uncut"
        )
    starts: list[int] = []
    for cut in () if plan.cut == AUTO else plan.cuts:
        if isinstance(cut, str) and cut not in blocks:
            raise ConfigError(f"method.cut: the model has no block {cut!r}; it has {names}")
        start = blocks.index(cut) + 1 if isinstance(cut, str) else cut
        if starts and not starts[-1] < start < len(blocks):
            raise ConfigError(
                f"method.cut: {cut!r} leaves a stage without blocks; list the cuts in the model's order, "
                f"each before its last block ({names})"
            )
        if not 1 <= start < len(blocks):
            raise ConfigError(
                f"method.cut: {cut!r} puts every block on the {'trunk' if start < 1 else 'nodes'}; "
                f"the model has {len(blocks)} blocks ({names}), cut 1 to {len(blocks) - 1}"
            )
        starts.append(start)
    tail_start = len(blocks) - (plan.tail if plan.u_shaped else 0)
    if max(starts, default=1) >= tail_start:
        raise ConfigError(
            f"method.tail: {plan.tail} blocks after the cut at {plan.cuts[-1]!r} leave the trunk none; "
            f"the model has {len(blocks)} ({names})"
        )
    return (*starts, tail_start)
