"""The settings and messages of centralised training, the baseline in which one node trains on all samples.

That node is the center.
"""

from __future__ import annotations

from msgspec import Struct, field

from fog_common.runtime.machine import Ref
from fog_common.wire.types import NonNegativeInt, StrictStruct, Text
from fog_learning.job.sections import Count


class Plan(StrictStruct):
    round_steps: Count = 20
    """The number of optimiser steps in a round. Each step uses one batch from every slot."""


class SamplesRequest(Struct, frozen=True, tag="Ask"):
    """Center -> sources: send the samples."""


class Samples(Struct, frozen=True, tag="Samples"):
    """Source -> center: all samples of a slot, and their number."""

    slot: NonNegativeInt
    samples: Ref
    examples: NonNegativeInt


class SamplesUnavailable(Struct, frozen=True, tag="Trouble"):
    """Source -> center: the node cannot or will not send its samples. `reason` is shown to the user."""

    slot: NonNegativeInt
    reason: Text = field(name="why")
