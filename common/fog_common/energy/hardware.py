"""The power consumption of boards (computers) and radios (network interfaces), with the source of each figure.

The agents' energy estimates, the coordinator's placement of work, the simulator and the experiments all take their
values from here. In names, `_w` stands for watts, `_j` for joules, `_s` for seconds and `_bytes_s` for bytes a second.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fog_common.wire.types import NonNegativeFloat, StrictStruct

BYTES_PER_MBIT: Final = 125_000.0
MW_PER_MBIT_S: Final = 1e-3 / BYTES_PER_MBIT
"""The factor that converts milliwatts per Mbit/s to joules per byte."""


class Board(Struct, frozen=True):
    """Power of a machine without its radio."""

    idle_w: float
    core_w: float
    """The additional watts of one busy core."""


class Radio(StrictStruct, kw_only=True):
    """The power of a network interface, in addition to that of its board.

    A radio is asleep (no power), connected while bytes move, or in its tail, which is the time for which it stays awake
    after a transfer. Waking up is called a promotion.
    """

    send_j: NonNegativeFloat = 0.0
    """The joules per byte sent, in addition to `connected_w`."""
    receive_j: NonNegativeFloat = 0.0
    """The joules per byte received, in addition to `connected_w`."""
    connected_w: NonNegativeFloat = 0.0
    """The power in watts while the radio sends or receives."""
    tail_w: NonNegativeFloat = 0.0
    """The power in watts while the radio stays awake after a transfer."""
    tail_s: NonNegativeFloat = 0.0
    """How many seconds the radio stays awake after its last byte."""
    promotion_j: NonNegativeFloat = 0.0
    """The joules needed to wake the radio up."""
    send_bytes_s: Annotated[float, Meta(ge=1, le=1e15)] = 100e6
    """The typical sending rate in bytes per second. It gives the time on air where that is not known."""
    receive_bytes_s: Annotated[float, Meta(ge=1, le=1e15)] = 100e6
    """The typical receiving rate in bytes per second."""

    def send_joules(self, size_bytes: float, seconds: float | None = None) -> float:
        """Return the joules of sending, without the tail.

        `seconds` is how long the transfer takes. By default it follows from the typical rate.
        """
        if seconds is None:
            seconds = size_bytes / self.send_bytes_s
        return size_bytes * self.send_j + self.connected_w * seconds

    def receive_joules(self, size_bytes: float, seconds: float | None = None) -> float:
        """Return the joules of receiving, without the tail. `seconds` has the same meaning as in `send_joules`."""
        if seconds is None:
            seconds = size_bytes / self.receive_bytes_s
        return size_bytes * self.receive_j + self.connected_w * seconds

    @property
    def end_to_end_j_per_byte(self) -> float:
        """Joules of a byte that one device sends and another receives."""
        return self.send_joules(1) + self.receive_joules(1)


BoardName = Literal["pi5", "pi4", "server"]
BOARDS: Final[dict[BoardName, Board]] = {
    # Rounded: about 0.65 A at rest (github.com/iiab/iiab, issue 4050), 6.1 W more in Geekbench on four cores
    # (github.com/geerlingguy/sbc-reviews, issue 21).
    "pi5": Board(3.0, 1.5),
    # pidramble.com, Power Consumption Benchmarks: 2.7 W at rest, 6.4 W with four busy cores.
    "pi4": Board(2.7, 0.925),
    # Eight virtual CPUs. Cloud Carbon Footprint, Methodology, appendix I (AWS): each 0.74 W at rest, 3.5 W busy.
    "server": Board(5.92, 2.76),
}

LTE: Final = Radio(
    send_j=438.39 * MW_PER_MBIT_S,
    receive_j=51.97 * MW_PER_MBIT_S,
    connected_w=1.28804,
    tail_w=1.06,
    tail_s=11.576,
    promotion_j=0.49,
    send_bytes_s=5.64 * BYTES_PER_MBIT,
    receive_bytes_s=12.74 * BYTES_PER_MBIT,
)
"""From Huang et al., A Close Examination of Performance and Power Characteristics of 4G LTE Networks, MobiSys 2012,
tables 3 and 4, with the median rates measured there. `promotion_j` is the 12.76 J of a single packet minus its tail.
"""
OLD_WIFI: Final = Radio(
    send_j=283.17 * MW_PER_MBIT_S,
    receive_j=137.01 * MW_PER_MBIT_S,
    connected_w=0.13286,
    tail_w=0.1193,
    tail_s=0.238,
    promotion_j=0.1244 * 0.079,  # watts times seconds
    send_bytes_s=20 * BYTES_PER_MBIT,
    receive_bytes_s=20 * BYTES_PER_MBIT,
)
"""WiFi of the phone in Huang et al., tables 3 and 4; the rate is assumed."""
WIFI: Final = Radio(
    send_j=(1.28 - 0.94) / (50 * BYTES_PER_MBIT),
    connected_w=0.94,
    tail_w=OLD_WIFI.tail_w,
    tail_s=OLD_WIFI.tail_s,
    promotion_j=OLD_WIFI.promotion_j,
    send_bytes_s=50 * BYTES_PER_MBIT,
    receive_bytes_s=50 * BYTES_PER_MBIT,
)
"""From Halperin et al., Demystifying 802.11n Power Consumption, HotPower 2010. With one antenna, sending takes 1.28 W
and receiving 0.94 W, at 50 Mbit/s of payload (MCS 7, aggregated frames). Tail and promotion are those of OLD_WIFI.
"""
ETHERNET: Final = Radio(send_j=1e-8, receive_j=1e-8)
"""Assumed, as an order of magnitude; the port's constant power is part of the board's."""

RadioName = Literal["lan", "wifi", "old_wifi", "lte"]
RADIOS: Final[dict[RadioName, Radio]] = {"lan": ETHERNET, "wifi": WIFI, "old_wifi": OLD_WIFI, "lte": LTE}


def resolve_board(name: BoardName | None, tier: str, idle_w: float | None = None, core_w: float | None = None) -> Board:
    """Return a board from the table, with the given watts overriding its defaults.

    Without a name, the board is a server if the tier is `cloud`, and a Raspberry Pi 5 otherwise.
    """
    board = BOARDS[name or ("server" if tier == "cloud" else "pi5")]
    return Board(board.idle_w if idle_w is None else idle_w, board.core_w if core_w is None else core_w)


def resolve_radio(radio: RadioName | Radio) -> Radio:
    """Return the radio that a configuration gives, either by name or by its values."""
    return RADIOS[radio] if isinstance(radio, str) else radio
