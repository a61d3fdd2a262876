"""The energy model without radio states, for programs that import it by its old names (`fog_common.compat.aliases`)."""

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
    return model.work_energy(max(cpu_seconds, 0.0), max(sent_bytes, 0.0), max(received_bytes, 0.0)) + EnergyBreakdown(
        idle=model.board.idle_w * max(seconds, 0.0)
    )


class Radio(Struct, frozen=True):
    """Joules per byte at these rates. Unlike those of `hardware.Radio`, they include the power of being connected."""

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
    """Return the radio that takes (mW per Mbit/s, mW) in each direction, at these rates."""
    send_j = (send_mw[0] + send_mw[1] / send_mbit_s) * hardware.MW_PER_MBIT_S
    receive_j = (receive_mw[0] + receive_mw[1] / receive_mbit_s) * hardware.MW_PER_MBIT_S
    return Radio(send_j, receive_j, send_mbit_s * hardware.BYTES_PER_MBIT, receive_mbit_s * hardware.BYTES_PER_MBIT)


def _without_states(new: hardware.Radio) -> Radio:
    return Radio(new.send_joules(1), new.receive_joules(1), new.send_bytes_s, new.receive_bytes_s)


LTE: Final = _without_states(hardware.LTE)
WIFI: Final = _without_states(hardware.WIFI)
OLD_WIFI: Final = _without_states(hardware.OLD_WIFI)
