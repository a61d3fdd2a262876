"""The `energy:` section of an agent's configuration, and the model that estimates a node's energy use.

The model turns CPU time and traffic into joules, from the power figures of a board (the computer) and a radio (its
network interface). The default board depends on the tier. This module measures nothing and does no I/O. Its results are
labelled `modelled`, to tell them from those of sensors.
"""

from __future__ import annotations

from operator import add
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import astuple

from fog_common.energy.hardware import Board, BoardName, Radio, RadioName, resolve_board, resolve_radio
from fog_common.wire.types import StrictStruct

NonNegative = Annotated[float, Meta(ge=0)]

JOULES_PER_KWH: Final = 3.6e6
READERS_WITHOUT_SENSOR: Final = ("model", "none")
"""Values of `energy.reader` that read no sensor."""


class PmicFit(StrictStruct):
    """A linear correction of the power that a Raspberry Pi 5's power management chip (PMIC) reports.

    The chip does not see what is connected to the 5 V supply, so the node's watts are taken to be
    `slope * (sum of the chip's rails) + offset_w`. The defaults are the fit of github.com/jfikar/RPi5-power over means
    of 50 s.
    """

    slope: Annotated[float, Meta(gt=0)] = 1.1451
    """The factor by which the summed power of the PMIC's rails is multiplied."""
    offset_w: float = 0.5879
    """The watts that are added afterwards."""


class EnergyConfig(StrictStruct):
    """The `energy:` section of an agent's configuration."""

    reader: str = "auto"
    """Where the energy figures come from. `auto` takes the first sensor that the machine has, and otherwise the model.
    `model` estimates from `idle_w`, `core_w` and `link`, and `none` reports nothing. Several agents on one machine must
    use `model`, or each of them counts the whole machine.

    The sensors are `pmic` (Raspberry Pi 5, through `vcgencmd`), `ina3221` (Jetson), `rapl` (processor and DRAM of x86
    machines), `battery` (while it discharges) and `nvml` (NVIDIA cards). Only root can read `rapl`, unless you set it
    here before `fog-agent install`. Intervals that a sensor misses are modelled, and the agent warns of a sensor that
    keeps failing.
    """
    board: BoardName | None = None
    """The board that supplies the energy model's defaults for `idle_w` and `core_w`. `null` means `server` for the tier
    `cloud`, and `pi5` otherwise."""
    idle_w: NonNegative | Literal["board"] | None = "board"
    """The node's idle power in watts, for the energy model. `board` takes the value from the key `board`.
    With `null` nothing is modelled."""
    core_w: NonNegative | Literal["board"] = "board"
    """The additional watts of one busy core, for the energy model. `board` takes the value from the key `board`."""
    link: RadioName | Radio = "lan"
    """The node's network interface in the energy model, given by name or as a section with its own figures."""
    pmic: PmicFit = PmicFit()
    """The correction for the reader `pmic`, which does not see what is connected to the 5 V supply. The defaults are
    the fit from github.com/jfikar/RPi5-power."""
    gco2_per_kwh: NonNegative | None = None
    """The carbon intensity of the node's electricity, in grams of CO₂ per kWh. With `null` no emissions are
    reported."""

    def power_model(self, tier: str) -> PowerModel:
        """Return the power model for a node of this tier. If `idle_w` is None, the board's default is used."""
        idle_w, core_w = (None if isinstance(watts, str) else watts for watts in (self.idle_w, self.core_w))
        return PowerModel(resolve_board(self.board, tier, idle_w, core_w), resolve_radio(self.link))


class EnergyBreakdown(Struct):
    """Joules, split by what they were used for.

    `compute`, `send` and `receive`, together called `work`, are used by the processes that run jobs. `idle` is the
    board at rest plus the agent itself. `tail` is what the radio uses to wake up, and to stay awake after a transfer.
    """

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

    def __add__(self, other: EnergyBreakdown) -> EnergyBreakdown:
        return EnergyBreakdown(*map(add, astuple(self), astuple(other)))

    def scale_to_measurement(self, measured_j: float) -> EnergyBreakdown:
        """Split a sensor's joules by use.

        Idle and tail keep their modelled values, scaled down if the measurement is lower. The remainder is work, which
        is split in the model's proportions.
        """
        idle_and_tail_j = min(measured_j, self.idle + self.tail)
        idle_scale = idle_and_tail_j / (self.idle + self.tail) if idle_and_tail_j else 0.0
        work_j = measured_j - idle_and_tail_j
        proportions = self if self.work else EnergyBreakdown(compute=1.0)
        compute = work_j * (proportions.compute / proportions.work)
        send = work_j * (proportions.send / proportions.work)
        receive = work_j * (proportions.receive / proportions.work)
        return EnergyBreakdown(self.idle * idle_scale, compute, send, receive, self.tail * idle_scale)


class PowerModel(Struct, frozen=True):
    """Board and radio of a node."""

    board: Board
    radio: Radio

    def work_energy(self, cpu_seconds: float, sent_bytes: float, received_bytes: float) -> EnergyBreakdown:
        """Estimate the joules that a process uses on top of the node's idle power."""
        return EnergyBreakdown(
            compute=self.board.core_w * cpu_seconds,
            send=self.radio.send_joules(sent_bytes),
            receive=self.radio.receive_joules(received_bytes),
        )


def carbon_g(joules: float, gco2_per_kwh: float | None) -> float | None:
    """Convert joules to grams of CO2, or return None if the carbon intensity is unknown."""
    return None if gco2_per_kwh is None else joules / JOULES_PER_KWH * gco2_per_kwh
