"""The four metrics of learning over a wireless link (Chen et al. 2021, survey, section III): loss, convergence time, energy, reliability. Pure."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from msgspec import Struct
from msgspec.structs import replace

from fog_common.runtime.machine import RoundRecord
from fog_common.wire.control.slots import Slots
from fog_sim.radio.station import GrantUse

if TYPE_CHECKING:
    from fog_sim.radio.air import AirUplink
    from fog_sim.radio.superposition import AirTransmission


class AirRound(Struct, frozen=True, kw_only=True):
    silent: int
    symbols: int
    """Channel uses."""
    error: float | None
    """Squared error of the received sum over the squares of the exact one; None without a transmission."""
    formula: float | None
    """Its expectation over the noise."""


class RadioRound(Struct, frozen=True, kw_only=True):
    round: int
    closed_at: float
    loss: float | None
    """Of the round's model on the held-out rows; None without a rating."""
    accuracy: float | None
    granted: int
    counted: int
    """Granted updates that are in the model."""
    send_s: float
    train_s: float
    """These two of the node that needs longest for it."""
    send_j: float
    """Radiated by all nodes."""
    train_j: float
    bytes: int
    """Sent under the grants."""
    air: AirRound | None = None
    """With `cell.air`."""


class RadioReport(Struct, frozen=True):
    rounds: tuple[RadioRound, ...]

    @property
    def loss(self) -> float:
        """The last one; nan without any."""
        return next((each.loss for each in reversed(self.rounds) if each.loss is not None), math.nan)

    @property
    def seconds(self) -> float:
        """Job time until the last round has closed."""
        return self.rounds[-1].closed_at if self.rounds else 0.0

    @property
    def joules(self) -> float:
        """Of the nodes' training, and radiated for their updates."""
        return sum(each.send_j + each.train_j for each in self.rounds)

    @property
    def reliability(self) -> float:
        """Part of the granted updates that counted; 0 without a grant."""
        return sum(each.counted for each in self.rounds) / max(1, sum(each.granted for each in self.rounds))

    def until(self, accuracy: float) -> RadioReport:
        """The rounds up to the first with this accuracy; all, if none has it."""
        reached = next(
            (index for index, each in enumerate(self.rounds) if (each.accuracy or 0.0) >= accuracy), len(self.rounds)
        )
        return RadioReport(self.rounds[: reached + 1])


def radio_report(log: Iterable[GrantUse], history: Sequence[RoundRecord], air: AirUplink | None = None) -> RadioReport:
    """A round that was played twice after a fault has the joules and bytes of both times."""
    by_round: dict[int, list[GrantUse]] = {}
    for use in log:
        by_round.setdefault(use.round, []).append(use)
    rounds = [_radio_round(record, by_round.get(record.round, [])) for record in history]
    if air is not None:
        transmissions: dict[int, list[AirTransmission]] = {}
        for each in air.log:
            transmissions.setdefault(each.round, []).append(each)
        rounds = [
            _with_air_metrics(each, transmissions.get(each.round, []), len(air.channel.silent.get(each.round, ())))
            for each in rounds
        ]
    return RadioReport(tuple(rounds))


def _with_air_metrics(digital: RadioRound, transmissions: Sequence[AirTransmission], silent: int) -> RadioRound:
    last = transmissions[-1] if transmissions and transmissions[-1].signal_energy else None
    air = AirRound(
        silent=silent,
        symbols=sum(each.symbols for each in transmissions),
        error=last.squared_error / last.signal_energy if last else None,
        formula=last.expected_error / last.signal_energy if last else None,
    )
    return replace(
        digital,
        send_s=sum(each.seconds for each in transmissions),
        send_j=sum(sum(each.radiated_j.values()) for each in transmissions),
        air=air,
    )


def _radio_round(record: RoundRecord, grant_uses: Sequence[GrantUse]) -> RadioRound:
    granted = {use.grant.slot for use in grant_uses}
    return RadioRound(
        round=record.round,
        closed_at=record.closed_at,
        loss=record.numbers.get("rated_loss"),
        accuracy=record.numbers.get("accuracy"),
        granted=len(granted),
        counted=sum(Slots.in_bits(slot, record.slots) for slot in granted),
        send_s=max((use.send_s for use in grant_uses), default=0.0),
        train_s=max((use.train_s for use in grant_uses), default=0.0),
        send_j=sum(use.send_j for use in grant_uses),
        train_j=sum(use.train_j for use in grant_uses),
        bytes=sum(use.allowance.carried_bytes for use in grant_uses),
    )
