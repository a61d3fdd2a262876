"""Keeps a bounded sample of an episode's anomalies, from which a verdict can later teach or test."""

from __future__ import annotations

import random
from bisect import insort
from collections.abc import Callable
from math import inf
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from fog_agent.shared.lesson_store import Entry
from fog_agent.sources.base import Example
from fog_common.wire.serving.deployment import Signature
from fog_learning.core.arrays import Array
from fog_learning.models.baseline import Gaussian
from fog_learning.serving.inference.arrays import tensor_array
from fog_learning.sums.baseline.fitter import features_of
from fog_learning.sums.baseline.teaching.samples import AlarmSample, KeptInput, KeptStates
from fog_learning.sums.baseline.teaching.stored_inputs import pack_inputs

MAX_INPUTS: Final = 24
MAX_WINDOWS: Final = 256
_priority = attrgetter("priority")


def arrays_in(example: Example) -> dict[str, Array]:
    return {tensor.name: tensor_array(tensor) for tensor in example.inputs if tensor.datatype != "BYTES"}


def is_sampled(signature: Signature) -> bool:
    return all(spec.datatype != "BYTES" for spec in signature.inputs)


class EpisodeSampler:
    def __init__(self, entry: Entry, sample: AlarmSample) -> None:
        self.entry = entry
        self.is_saved = bool(sample.count)
        self._sample = sample
        self._rng = random.Random(sample.count)

    def add(self, at: float, example: Example, ratio: float | None, signature: Signature) -> None:
        sample = self._sample
        self.entry = replace(self.entry, at=at, last_time=example.time)
        if signature.features != sample.features:
            return
        sample.count, sample.last_time = sample.count + 1, example.time
        chance = 1 / (1 - self._rng.random())
        if ratio is None or ratio > 1:  # the deadband lets lower scores count as anomalies
            priority = (ratio or 1.0) * (chance if signature.accepted_image else 1.0)
            self._offer(sample.inputs, MAX_INPUTS, priority, at, lambda: pack_inputs(arrays_in(example), signature))
        if signature.baselines and signature.windows:
            self._offer(sample.windows, MAX_WINDOWS, chance, at, lambda: features_of(arrays_in(example)).tobytes())

    def add_recent(self, at: float, states: tuple[Gaussian, ...]) -> None:
        """Keep the recent baseline of a slow change's latest days, and of its first for a verdict that comes late."""
        kept = self._sample.recents
        if states and not (kept and kept[-1].states == states):
            self._sample.recents, self.is_saved = [*kept[:1], *kept[1:][-1:], KeptStates(at, states)], False

    def take(self, is_over: bool) -> tuple[Entry, AlarmSample | None]:
        """Return what is to be stored. An unchanged sample is not written again."""
        sample, was_saved, self.is_saved = self._sample, self.is_saved, True
        copy = None if was_saved else replace(sample, inputs=[*sample.inputs], windows=[*sample.windows])
        return replace(self.entry, is_over=is_over), copy

    def _offer(
        self, kept: list[KeptInput], limit: int, priority: float, at: float, content: Callable[[], bytes]
    ) -> None:
        # Some of the first always stay, because an early verdict may reach the node days later.
        priority = inf if 2 <= len(kept) < 2 + limit // 8 else priority
        if len(kept) < limit or priority > kept[0].priority:
            insort(kept, KeptInput(priority, at, content()), key=_priority)
            del kept[:-limit]
            self.is_saved = False


def joined(samples: list[AlarmSample], is_covered: Callable[[float], bool]) -> AlarmSample | None:
    """Return one sample of those anomalies in an alarm's episodes that a verdict covers, or None if there are none."""
    samples = [each for each in samples if each.features == samples[-1].features]
    inputs = sorted((kept for each in samples for kept in each.inputs if is_covered(kept.at)), key=_priority)
    windows = sorted((kept for each in samples for kept in each.windows if is_covered(kept.at)), key=_priority)
    if not (inputs or windows):
        return None
    recents = [kept for kept in samples[-1].recents if is_covered(kept.at)][-1:]
    return replace(
        samples[-1],
        first_time=samples[0].first_time,
        inputs=inputs[-MAX_INPUTS:],
        windows=windows[-MAX_WINDOWS:],
        recents=recents,
    )
