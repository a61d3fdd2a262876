"""Energy as configured and as modelled. Pure: numbers in, joules out; nothing here is measured, and the source says so."""

from __future__ import annotations

from operator import add
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import astuple

from fog_common.compat.deprecation import keep_old_names
from fog_common.energy.hardware import Board, BoardName, Radio, RadioName, board_of, radio_of

Positive = Annotated[float, Meta(ge=0)]

JOULES_PER_KWH: Final = 3.6e6
WITHOUT_SENSOR: Final = ("model", "none")
"""Values of `energy.reader` that read no sensor."""


class PmicFit(Struct, frozen=True, forbid_unknown_fields=True):
    """watts = slope x (sum of the PMIC's rails) + offset_w: the PMIC does not see the 5 V consumers.

    Defaults: fit of github.com/jfikar/RPi5-power over 50 s means.
    """

    slope: Annotated[float, Meta(gt=0)] = 1.1451
    """The factor by which the summed power of the PMIC's rails is multiplied."""
    offset_w: float = 0.5879
    """The watts that are added afterwards."""


class EnergyConfig(Struct, frozen=True, forbid_unknown_fields=True):
    """The `energy:` section of an agent's configuration."""

    reader: str = "auto"
    """Where the energy figures come from. `auto` takes the first sensor that the machine has, and otherwise the model. `model` estimates from
    `idle_w`, `core_w` and `link`, and `none` reports nothing. Several agents on one machine must use `model`, or each of them counts the whole
    machine.

    The sensors are `pmic` (Raspberry Pi 5, through `vcgencmd`), `ina3221` (Jetson), `rapl` (processor and DRAM of x86 machines),
    `battery` (while it discharges) and `nvml` (NVIDIA cards). Only root can read `rapl`, unless you set it here before `fog-agent install`.
    Intervals that a sensor misses are modelled, and the agent warns of a sensor that keeps failing.
    """
    board: BoardName | None = None
    """The board that supplies the energy model's defaults for `idle_w` and `core_w`. `null` means `server` for the tier `cloud`, and `pi5`
    otherwise."""
    idle_w: Positive | Literal["board"] | None = "board"
    """The node's idle power in watts, for the energy model. `board` takes the value from the key `board`. With `null` nothing is modelled."""
    core_w: Positive | Literal["board"] = "board"
    """The additional watts of one busy core, for the energy model. `board` takes the value from the key `board`."""
    link: RadioName | Radio = "lan"
    """The node's network interface in the energy model, given by name or as a section with its own figures."""
    pmic: PmicFit = PmicFit()
    """The correction for the reader `pmic`, which does not see what is connected to the 5 V supply. The defaults are the fit from
    github.com/jfikar/RPi5-power."""
    gco2_per_kwh: Positive | None = None
    """The carbon intensity of the node's electricity, in grams of CO₂ per kWh. With `null` no emissions are reported."""

    def model(self, tier: str) -> PowerModel:
        """The model of a node of this tier; an unknown `idle_w` is the board's here."""
        idle_w, core_w = (None if isinstance(watts, str) else watts for watts in (self.idle_w, self.core_w))
        return PowerModel(board_of(self.board, tier, idle_w, core_w), radio_of(self.link))


class Parts(Struct):
    """Joules by use. compute, send, receive: of workers. idle: the board at rest, and the agent itself. tail: the radio between transfers."""

    idle: float = 0.0
    compute: float = 0.0
    send: float = 0.0
    receive: float = 0.0
    tail: float = 0.0

    @property
    def work(self) -> float:
        return self.compute + self.send + self.receive

    @property
    def total(self) -> float:
        return self.idle + self.work + self.tail

    def __add__(self, other: Parts) -> Parts:
        return Parts(*map(add, astuple(self), astuple(other)))

    def fitted(self, measured_j: float) -> Parts:
        """A sensor's joules by use: idle and tail as modelled, as far as they reach; all above them is work, in the model's proportions."""
        rest_j = min(measured_j, self.idle + self.tail)
        rest = rest_j / (self.idle + self.tail) if rest_j else 0.0
        work = self if self.work else Parts(compute=1.0)
        compute, send, receive = ((measured_j - rest_j) * (part / work.work) for part in (work.compute, work.send, work.receive))
        return Parts(self.idle * rest, compute, send, receive, self.tail * rest)


class PowerModel(Struct, frozen=True):
    """Board and radio of a node."""

    board: Board
    radio: Radio

    def work(self, cpu_seconds: float, sent_bytes: float, received_bytes: float) -> Parts:
        """Joules of a process, beside those of the node at rest."""
        return Parts(compute=self.board.core_w * cpu_seconds, send=self.radio.sending(sent_bytes), receive=self.radio.receiving(received_bytes))


def carbon_g(joules: float, gco2_per_kwh: float | None) -> float | None:
    """Grams of CO2, derived; None without a factor."""
    return None if gco2_per_kwh is None else joules / JOULES_PER_KWH * gco2_per_kwh


keep_old_names(__name__)
