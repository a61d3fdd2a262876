"""Computes the four metrics of learning over a wireless link: loss, convergence time, energy and reliability.

They follow section III of Chen et al. 2021, "Distributed learning in wireless networks: recent progress and future
challenges". The input is the simulated base station's log of grants. With over-the-air aggregation (`air`), all granted
nodes send at once as analogue signals that add up.
"""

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
    """The over-the-air metrics of one round. `silent` counts the nodes whose channel was too weak."""

    silent: int
    symbols: int
    """The number of channel uses."""
    error: float | None
    """The squared error of the received sum relative to the exact sum's squared norm, or None if nothing was sent."""
    formula: float | None
    """The expected value of `error` over the noise."""


class RadioRound(Struct, frozen=True, kw_only=True):
    """The outcome and the radio costs of one round."""

    round: int
    closed_at: float
    """When the round ended, in seconds of job time."""
    loss: float | None
    """The loss of the round's model on the test data, or None if the round was not evaluated."""
    accuracy: float | None
    granted: int
    """The number of nodes that were allowed to send."""
    counted: int
    """The number of granted updates that went into the model."""
    send_s: float
    train_s: float
    """The longest training time of any node. Likewise, `send_s` is the longest sending time."""
    send_j: float
    """The energy radiated by all nodes together."""
    train_j: float
    bytes: int
    """The bytes sent under the grants."""
    air: AirRound | None = None
    """Set only with over-the-air aggregation."""


class RadioReport(Struct, frozen=True):
    """The rounds of one job, and the four metrics over them."""

    rounds: tuple[RadioRound, ...]

    @property
    def loss(self) -> float:
        """The loss of the last evaluated round, or NaN if there is none."""
        return next((round_.loss for round_ in reversed(self.rounds) if round_.loss is not None), math.nan)

    @property
    def seconds(self) -> float:
        """Job time until the last round has closed."""
        return self.rounds[-1].closed_at if self.rounds else 0.0

    @property
    def joules(self) -> float:
        """The energy that the nodes spent on training and radiated for their updates."""
        return sum(round_.send_j + round_.train_j for round_ in self.rounds)

    @property
    def reliability(self) -> float:
        """The fraction of granted updates that went into a model, or 0 if there were no grants."""
        return sum(round_.counted for round_ in self.rounds) / max(1, sum(round_.granted for round_ in self.rounds))

    def until(self, accuracy: float) -> RadioReport:
        """Return the report up to the first round that reaches this accuracy, or all of it if none does."""
        for index, round_ in enumerate(self.rounds):
            if (round_.accuracy or 0.0) >= accuracy:
                return RadioReport(self.rounds[: index + 1])
        return RadioReport(self.rounds)


def radio_report(log: Iterable[GrantUse], history: Sequence[RoundRecord], air: AirUplink | None = None) -> RadioReport:
    """Build the report from the grants and the closed rounds.

    A round that was repeated after a fault includes the joules and bytes of both attempts.
    """
    by_round: dict[int, list[GrantUse]] = {}
    for use in log:
        by_round.setdefault(use.round, []).append(use)
    rounds = [_radio_round(record, by_round.get(record.round, [])) for record in history]
    if air is not None:
        transmissions: dict[int, list[AirTransmission]] = {}
        for transmission in air.log:
            transmissions.setdefault(transmission.round, []).append(transmission)
        rounds = [
            _with_air_metrics(
                round_, transmissions.get(round_.round, []), len(air.channel.silent.get(round_.round, ()))
            )
            for round_ in rounds
        ]
    return RadioReport(tuple(rounds))


def _with_air_metrics(digital: RadioRound, transmissions: Sequence[AirTransmission], silent: int) -> RadioRound:
    """Replace a round's sending costs, which `digital` has for separate uploads, by those of sending over the air.

    The costs cover all of the round's transmissions, and the errors are those of the last one.
    """
    last = transmissions[-1] if transmissions and transmissions[-1].signal_energy else None
    air = AirRound(
        silent=silent,
        symbols=sum(transmission.symbols for transmission in transmissions),
        error=last.squared_error / last.signal_energy if last else None,
        formula=last.expected_error / last.signal_energy if last else None,
    )
    return replace(
        digital,
        send_s=sum(transmission.seconds for transmission in transmissions),
        send_j=sum(sum(transmission.radiated_j.values()) for transmission in transmissions),
        air=air,
    )


def _radio_round(record: RoundRecord, grant_uses: Sequence[GrantUse]) -> RadioRound:
    # `record.slots` is a bit set of the slots whose updates went into the model.
    granted = {use.grant.slot for use in grant_uses}
    return RadioRound(
        round=record.round,
        closed_at=record.closed_at,
        loss=record.numbers.get("rated_loss"),  # the evaluation loss among the round's metrics
        accuracy=record.numbers.get("accuracy"),
        granted=len(granted),
        counted=sum(Slots.in_bits(slot, record.slots) for slot in granted),
        send_s=max((use.send_s for use in grant_uses), default=0.0),
        train_s=max((use.train_s for use in grant_uses), default=0.0),
        send_j=sum(use.send_j for use in grant_uses),
        train_j=sum(use.train_j for use in grant_uses),
        bytes=sum(use.allowance.carried_bytes for use in grant_uses),
    )
