"""The energy model of earlier releases, kept for programs that import its old names.

It charges a radio a fixed number of joules per byte, whereas the current model also knows whether the radio is asleep,
connected or waiting to fall asleep. `fog_common.compat.aliases` maps the old names to this module.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.compat.aliases import JOULES_PER_BYTE
from fog_common.energy import hardware
from fog_common.energy.model import EnergyBreakdown, EnergyConfig, NonNegative


class JoulesPerByte(Struct, frozen=True, forbid_unknown_fields=True):
    """Energy of one byte, sent or received, by link type."""

    lan: NonNegative = JOULES_PER_BYTE["lan"]
    wifi: NonNegative = JOULES_PER_BYTE["wifi"]
    lte: NonNegative = JOULES_PER_BYTE["lte"]


def modelled(
    config: EnergyConfig, seconds: float, cpu_seconds: float, sent_bytes: float, received_bytes: float
) -> EnergyBreakdown | None:
    """Return the joules of an edge node over a time span; None if its idle power is unknown."""
    if config.idle_w is None:
        return None
    model = config.power_model("edge")
    # The energy of computing, sending and receiving.
    work = model.work_energy(max(cpu_seconds, 0.0), max(sent_bytes, 0.0), max(received_bytes, 0.0))
    return work + EnergyBreakdown(idle=model.board.idle_w * max(seconds, 0.0))


class Radio(Struct, frozen=True):
    """A radio's joules per byte at the given rates. Unlike in `hardware.Radio`, they include its constant power."""

    send_j: float
    receive_j: float
    send_bytes_s: float
    receive_bytes_s: float

    def joules(self, sent: float, received: float) -> float:
        return sent * self.send_j + received * self.receive_j

    @property
    def pair_j(self) -> float:
        """Joules of a byte that one device sends and another receives."""
        return self.send_j + self.receive_j


def radio(
    send_mw: tuple[float, float], receive_mw: tuple[float, float], send_mbit_s: float, receive_mbit_s: float
) -> Radio:
    """Build a radio from its rates and its power in each direction, given as (mW per Mbit/s, constant mW)."""
    # The sums are in mW per Mbit/s, which the last factor converts to joules per byte.
    send_j = (send_mw[0] + send_mw[1] / send_mbit_s) * hardware.MW_PER_MBIT_S
    receive_j = (receive_mw[0] + receive_mw[1] / receive_mbit_s) * hardware.MW_PER_MBIT_S
    return Radio(send_j, receive_j, send_mbit_s * hardware.BYTES_PER_MBIT, receive_mbit_s * hardware.BYTES_PER_MBIT)


def _to_deprecated_radio(new: hardware.Radio) -> Radio:
    return Radio(new.send_joules(1), new.receive_joules(1), new.send_bytes_s, new.receive_bytes_s)


LTE: Final = _to_deprecated_radio(hardware.LTE)
WIFI: Final = _to_deprecated_radio(hardware.WIFI)
OLD_WIFI: Final = _to_deprecated_radio(hardware.OLD_WIFI)
"""The WiFi of the phone that Huang et al. measured in 2012."""
