"""The stored form of the model `baseline`. It needs no numpy, so that the coordinator can read a result.

The features of a window are each quantity's level, followed by each one's spread. A machine's score is its distance from
the nearest of its states in the short window, or the same in the long window if that is larger.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import isfinite, prod
from typing import Annotated, Final, TypeVar
from zlib import crc32

import msgspec
from msgspec import Meta, Struct

from fog_common.compat.formats import check_format
from fog_common.errors import ConfigError
from fog_common.wire import tensors
from fog_common.wire.data.baselines import (
    MAX_LEARNED_MACHINES,
    MAX_LONG_ROWS,
    Baselines,
    Columns,
    LearnedMachine,
    LongRows,
    MachineName,
)
from fog_common.wire.data.inputs import Inputs
from fog_common.wire.serving.verdicts import Teaching, VerdictKeys
from fog_common.wire.types import MAX_FLEET_ITEMS
from fog_learning.job.model_traits import BASELINE, KMEANS
from fog_learning.job.pretrained import pinned_or_refuse
from fog_learning.job.sums import BaselineParameters
from fog_learning.models.layers import Flatten, Linear, NearestCentre, Shape
from fog_learning.models.spec import Block, ModelSpec

BASELINES_FORMAT: Final = 2
BASELINES_TENSOR: Final = "baselines"
"""The one tensor of a result, whose bytes are a `FleetBaselines` in msgpack."""
MAX_STATES: Final = 6
MAX_TAUGHT_STATES, MAX_TAUGHT_LONG_STATES = 12, 4
THRESHOLD_SCORE: Final = 1.0
DAY_S: Final = 86_400

Amount = Annotated[float, Meta(ge=0, le=1e15)]


class Gaussian(Struct, frozen=True):
    """Features x have the score |(x - mean) @ whitening|². Both arrays are float64, in the readings' own units."""

    mean: bytes
    whitening: bytes
    windows: Amount
    threshold: Amount
    """The squared Mahalanobis distance that has the score 1. With it, the covariance follows from `whitening`."""

    def fits(self, quantities: int) -> bool:
        if (len(self.mean), len(self.whitening)) != (16 * quantities, 32 * quantities**2):
            return False
        return all(isfinite(sum(memoryview(array).cast("d"))) for array in (self.mean, self.whitening))


class Baseline(Struct, frozen=True):
    states: Annotated[tuple[Gaussian, ...], Meta(min_length=1, max_length=MAX_STATES)]
    long: Gaussian | None = None
    long_rows: LongRows = 0

    def fits(self, quantities: int) -> bool:
        return all(gaussian.fits(quantities) for gaussian in (*self.states, self.long) if gaussian)


class TaughtState(Struct, frozen=True):
    """A further state, from alarms that were normal."""

    keys: VerdictKeys
    gaussian: Gaussian
    is_long: bool = False


def all_states(baseline: Baseline, taught: Sequence[TaughtState]) -> tuple[list[Gaussian], list[Gaussian]]:
    """Return the states of the short window, and those of the long one."""
    short, long = ([state.gaussian for state in taught if state.is_long == is_long] for is_long in (False, True))
    return [*baseline.states, *short], [baseline.long, *long] if baseline.long else []


class Coverage(Struct, frozen=True):
    """How much a recording holds, and how its windows score."""

    rows: Amount = 0.0
    seconds: Amount = 0.0
    """It is 0 if the rows have no timestamps."""
    cycles: Amount = 0.0
    windows: Amount = 0.0
    """It is 0, like the fields below, if the node withholds `rating`."""
    alarms: Amount = 0.0
    score_sum: Amount = 0.0

    def day_rows(self, machines: float = 1.0) -> int:
        """Without timestamps, each machine's whole recording counts as a day."""
        rows = self.rows / max(1.0, machines)
        return round(min(max(rows / 7, DAY_S * self.rows / self.seconds) if self.seconds else rows, MAX_LONG_ROWS))


class MachineBaseline(Struct, frozen=True):
    name: MachineName
    coverage: Coverage
    lacks: Columns = ()
    own: Baseline | None = None
    uses_own: bool = False
    """A newcomer that resembles the fleet uses the fleet's baseline until it has recorded enough."""
    taught: Annotated[tuple[TaughtState, ...], Meta(max_length=MAX_TAUGHT_STATES + MAX_TAUGHT_LONG_STATES)] = ()
    teaching: Teaching = Teaching()

    def fits(self, quantities: int) -> bool:
        has_columns = {*self.lacks} < {*range(quantities)}
        taught_fit = all(state.gaussian.fits(quantities) for state in self.taught)
        return has_columns and taught_fit and (self.own.fits(quantities) if self.own else not self.uses_own)


class FleetBaselines(Struct, frozen=True):
    fleet: Baseline
    machines: Annotated[tuple[MachineBaseline, ...], Meta(max_length=MAX_LEARNED_MACHINES)]
    optional: Columns
    machine_count: Amount
    coverage: Coverage
    """The sum over all machines."""
    slots: Annotated[tuple[int, ...], Meta(max_length=MAX_FLEET_ITEMS)] = ()
    """Those of the job whose machines have arrived."""
    format: int = BASELINES_FORMAT
    fleet_rows: Amount = 0.0
    """In a refitted version, how many rows the fleet's baseline is from."""
    conditions: Columns = ()
    """The quantities of `data.conditions`, by which the others are judged."""

    def baseline_of(self, machine: MachineBaseline) -> Baseline:
        return machine.own if machine.own and machine.uses_own else self.fleet

    def states_of(self, number: int) -> tuple[list[Gaussian], list[Gaussian]]:
        """Take a machine's number from 1, or 0 for any other."""
        machine = self.machines[number - 1] if number else MachineBaseline("", Coverage())
        return all_states(self.baseline_of(machine), machine.taught)

    def for_signature(self) -> Baselines:
        fleet_day_rows = self.coverage.day_rows(self.machine_count)
        machines = (
            LearnedMachine(
                each.name,
                each.uses_own or bool(each.taught),
                self.baseline_of(each).long_rows,
                each.lacks,
                each.teaching.taught_at,
                each.teaching.count,
                each.teaching.finished_period,
                each.teaching.lasting,
                each.coverage.day_rows() or fleet_day_rows,
                crc32(b"".join(state.mean for state in all_states(self.baseline_of(each), each.taught)[0])),
            )
            for each in self.machines
        )
        return Baselines(tuple(machines), self.fleet.long_rows, self.optional, self.conditions, fleet_day_rows)


class _Header(Struct):
    format: int


_Stored = TypeVar("_Stored")


def decode_stored(path: str, content: tensors.Buffer, tensor: str, format: int, kind: type[_Stored]) -> _Stored:
    stored = next((buffer for name, _, _, buffer in tensors.unpack(content) if name == tensor), None)
    if stored is None:
        raise ConfigError(f"{path} has no baselines, because its job ended before the last round; train it again")
    try:
        check_format(path, msgspec.msgpack.decode(stored, type=_Header).format, format)
        return msgspec.msgpack.decode(stored, type=kind)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise ConfigError(f"{path}: its baselines are damaged ({error}); fetch the result again") from None


def read_baselines(path: str, content: tensors.Buffer, inputs: Inputs) -> FleetBaselines:
    """Return the baselines in a result, which may come from anybody. Raises ConfigError, or FormatError."""
    quantities = len(inputs.features)
    if not inputs.windows or inputs.shape != (quantities, inputs.windows.length):
        raise ConfigError(f"{path}: its inputs are no windows of readings; fetch the result again")
    model = decode_stored(path, content, BASELINES_TENSOR, BASELINES_FORMAT, FleetBaselines)
    machines_fit = all(machine.fits(quantities) for machine in model.machines)
    has_columns = max(model.optional, default=0) < quantities and {*model.conditions} < {*range(quantities)}
    if not (machines_fit and model.fleet.fits(quantities) and has_columns):
        raise ConfigError(f"{path}: its baselines are not those of {quantities} quantities; fetch the result again")
    return model


def baseline_spec(parameters: BaselineParameters, input_shape: Shape, classes: int) -> ModelSpec:
    """Return layers with about the work of one Gaussian, for estimates. The size of a result follows its machines."""
    if parameters.source:
        base = pinned_or_refuse(parameters.source, parameters.base)
        if not base.grid:
            raise ConfigError(f"model.source: {BASELINE} takes only a model of photos; for texts, use {KMEANS}")
        block = Block("head", (NearestCentre("centres", base.width),))
        return ModelSpec(BASELINE, base.feature_shape, prod(base.grid), (block,))
    layers = (Flatten(), Linear("linear", 2 * input_shape[0]), NearestCentre("centres", 1))
    return ModelSpec(BASELINE, input_shape, 1, (Block("head", layers),))
