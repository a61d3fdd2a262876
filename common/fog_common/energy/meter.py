"""Joules since the agent began, by source. Whoever owns the meter samples it."""

from __future__ import annotations

from math import inf
from pathlib import Path
from typing import Final

from fog_common.energy.guarded_reader import Guarded
from fog_common.energy.model import EnergyConfig, Parts
from fog_common.energy.radio_tail import Tail
from fog_common.energy.reader import ON_MAINS, Reader
from fog_common.energy.sensors import Search
from fog_common.system.guarded_calls import STUCK_S
from fog_common.telemetry.metrics import UNDIVIDED, USES, joules

FALL_S: Final = 15.0
"""A reader that has counted nothing for so long is no longer named as the source."""


class Meter:
    """Every interval between two samples is counted once, under the best source that knew it.

    A reader of the whole node replaces the model; one that covers only graphics cards is added to it. A reader that fails for an
    interval is replaced by the model for that interval, so joules only grow and what is unknown is absent, never zero.
    """

    def __init__(
        self, config: EnergyConfig, root: Path = Path("/"), found: list[Reader] | None = None, tier: str = "edge", wait_s: float = STUCK_S
    ) -> None:
        """found: readers in place of this machine's. wait_s: longest wait for a sensor; one that takes longer is counted later."""
        self.config, self.wait_s = config, wait_s
        self._model = config.model(tier)
        self._tail = Tail(self._model.radio)
        self._search = Search(config, root, wait_s) if found is None else None
        self._readers = self._search.readers() if self._search is not None else found or []
        self._counted_at: dict[str, float] = {}
        self._fallen: dict[str, str] = {}
        """Reader -> why it has counted nothing for FALL_S, or from the start."""
        self._last: dict[str, float] = {}
        self._joules: dict[str, float] = {}
        self._uses: dict[str, float] = {}
        self._before: tuple[float, ...] | None = None
        self._asked: tuple[float, ...] = ()
        """The time and the totals at which the board's sensor was last asked."""
        self.watts: float | None = None
        """Mean power over the last interval; None if unknown."""

    @property
    def source(self) -> str:
        """For the node's profile: 'measured rapl+nvml', 'fitted pmic', 'modelled', or '' (nothing known)."""
        if working := [reader for reader in self._readers if reader.name not in self._fallen]:
            return f"{working[0].source} {'+'.join(reader.name for reader in working)}"
        return "" if self.config.reader == "none" or self.config.idle_w is None else "modelled"

    @property
    def silent(self) -> dict[str, str]:
        """Sensor -> why it does not measure, of those that should."""
        return {**(self._search.failures if self._search is not None else {}), **self._fallen}

    @property
    def warning(self) -> str | None:
        """For a person: which sensors fail, and what counts in their place; None if none does."""
        faults = [f"the sensor {name} cannot be read ({why})" for name, why in self.silent.items() if why != ON_MAINS]
        return f"energy is {self.source or 'unknown'}, because {' and '.join(faults)}; see `fogctl docs energy`" if faults else None

    @property
    def period_s(self) -> float:
        """Sample at least this often."""
        return min((reader.period_s for reader in self._readers), default=30.0)

    @property
    def uses(self) -> dict[str, float]:
        """All joules by `joules(source, use)`. Those of a board's sensor are divided by `Parts.fitted`, and undivided without a model; those of
        graphics cards are computing."""
        return dict(self._uses)

    def sample(
        self, now: float, cpu_seconds: float, sent_bytes: float = 0.0, received_bytes: float = 0.0, own: tuple[float, float, float] = (0.0, 0.0, 0.0)
    ) -> dict[str, float]:
        """Joules by source (measured, fitted, modelled) since the first sample. Arguments are totals of all workers, `own` the same three of the
        agent; a total that falls began anew."""
        if self._search is not None:
            self._search.again(now)
            self._readers = self._search.readers()
        totals = [(reader, reader.read_joules(now)) for reader in self._readers]
        self._watch(now, totals)
        end = self._end((now, cpu_seconds, sent_bytes, received_bytes, *own))
        if self._before is not None and any(reader.held for reader in self._readers):
            return self.joules  # the interval goes on
        before, self._before = self._before, end
        if before is None:
            for reader, total in totals:
                self._grown(reader, total)
            return self.joules
        seconds = max(0.0, end[0] - before[0])
        parts = self._modelled(before[0], seconds, list(map(_growth, before[1:], end[1:])))
        spent, known, board = 0.0, False, False
        for reader, total in totals:
            grown = self._grown(reader, total)
            if grown is not None:
                cards = reader.covers == "cards"
                self._add(reader.source, grown, Parts(compute=1.0) if cards else parts and parts.fitted(grown))
                spent, known = spent + grown, True
                board = board or not cards
        if not board and parts is not None:
            self._add("modelled", parts.total, parts)
            spent, known = spent + parts.total, True
        self.watts = spent / seconds if known and seconds > 0 else None
        return self.joules

    @property
    def joules(self) -> dict[str, float]:
        return dict(self._joules)

    def _end(self, present: tuple[float, ...]) -> tuple[float, ...]:
        """Time and totals at the end of the interval, which is when the board's sensor was asked, however late it answers."""
        for reader in self._readers:
            if isinstance(reader, Guarded) and reader.covers != "cards":
                if reader.late:
                    return self._asked
                if reader.asked:
                    self._asked = present
        return present

    def _watch(self, now: float, totals: list[tuple[Reader, float | None]]) -> None:
        """Note the readers that count nothing, which includes one that answers only every other time."""
        self._fallen = {reader.name: self._fallen[reader.name] for reader, _ in totals if reader.name in self._fallen}
        for reader, total in totals:
            name = reader.name
            if total is not None and (name in self._last or name not in self._counted_at):
                self._counted_at[name] = now
                self._fallen.pop(name, None)
            elif total is None and reader.why and now - self._counted_at.setdefault(name, -inf) >= FALL_S:
                self._fallen[name] = reader.why

    def _modelled(self, since: float, seconds: float, grown: list[float]) -> Parts | None:
        """Joules of an interval; None without a model. grown: the six totals of `sample`. The interval's bytes count as one transfer at its start."""
        if self.config.reader == "none" or self.config.idle_w is None:
            return None
        model, tail_j = self._model, self._tail.joules(since)
        on_air_s = (grown[1] + grown[4]) / model.radio.send_bytes_s + (grown[2] + grown[5]) / model.radio.receive_bytes_s
        if on_air_s:
            self._tail.connected(since, since + min(on_air_s, seconds))
        idle_j = model.board.idle_w * seconds + model.work(*grown[3:]).work
        return model.work(*grown[:3]) + Parts(idle=idle_j, tail=max(0.0, self._tail.joules(since + seconds) - tail_j))

    def _add(self, source: str, grown: float, parts: Parts | None) -> None:
        """parts: in whose proportions they were used."""
        self._joules[source] = self._joules.get(source, 0.0) + grown
        by = {use: getattr(parts, use) / parts.total for use in USES} if parts is not None and parts.total > 0 else {UNDIVIDED: 1.0}
        for use, ratio in by.items():
            if not ratio:
                continue
            name = joules(source, use)
            self._uses[name] = self._uses.get(name, 0.0) + grown * ratio

    def _grown(self, reader: Reader, total: float | None) -> float | None:
        """Joules of this reader in the interval; None if it did not know both ends."""
        last = self._last.pop(reader.name, None)
        if total is None:
            return None
        self._last[reader.name] = total
        return None if last is None else max(0.0, total - last)


def _growth(before: float, after: float) -> float:
    return after - before if after >= before else after
