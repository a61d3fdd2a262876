"""What differs between readings and photos in a refit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, TypeVar

from fog_common.wire.serving.deployment import Signature
from fog_learning.array_type import Array
from fog_learning.sums.baseline.teaching.lasting import Visits
from fog_learning.sums.baseline.teaching.samples import AlarmSample, Lesson, PeriodRecording


class Taught(Protocol):
    """A state or a scene beside a baseline. It is dropped if the verdict of one of its keys changes."""

    @property
    def keys(self) -> tuple[str, ...]: ...


BaseT = TypeVar("BaseT")
TaughtT = TypeVar("TaughtT", bound=Taught)


class Fitter(Protocol[BaseT, TaughtT]):
    """Fits one machine."""

    def visits(
        self, recording: PeriodRecording, base: BaseT, taught: Sequence[TaughtT], ongoing: Sequence[Lesson]
    ) -> Visits:
        """Compare the period with what is known. The `ongoing` alarms go on or may recur."""
        ...

    def learn(self, recording: PeriodRecording, left_out: Sequence[Lesson], until: float) -> BaseT | None:
        """Fit a baseline on what came before `until`, without these alarms and what resembles them. None means too few."""
        ...

    def teach(
        self, base: BaseT, taught: Sequence[TaughtT], key: str, sample: AlarmSample, is_asked: bool = True
    ) -> Sequence[TaughtT]:
        """Return all that is taught once this alarm is normal too. That is `taught` if it is normal already.

        What nobody has asked for may be learned in part, where the rest would blind the model.
        """
        ...

    def keep(self, base: BaseT, taught: Sequence[TaughtT], key: str, earlier: BaseT) -> Sequence[TaughtT]:
        """Return `taught` with those states of an earlier baseline that would otherwise be an alarm."""
        ...

    def scores(self, base: BaseT, taught: Sequence[TaughtT], sample: AlarmSample) -> Array:
        """Return the score of each of the sample's `inputs`."""
        ...


class PeriodSampler(Protocol):
    """Turns one machine's examples in a learning period into parts, which its node appends to a file.

    A restart makes a new one, with the `count` so far. Only `compact` may be slow, and another thread calls it.
    """

    count: int
    min_count: int
    """The period goes on until there are so many rows or photos."""
    max_bytes: int
    """The parts are compacted when they take more, or sooner if the node lacks the room."""

    def add(self, time: float, inputs: Mapping[str, Array], signature: Signature) -> None: ...

    def take(self) -> list[bytes]:
        """Return the parts since the last call."""
        ...

    def compact(self, parts: Sequence[bytes], max_bytes: int, signature: Signature) -> list[bytes]:
        """Return parts that stand for all of these."""
        ...
