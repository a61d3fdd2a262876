"""The retraining loops, as the journal has them. Pure."""

from __future__ import annotations

from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct, field

from fog_common.compat.formats import check_format
from fog_common.ids import Id
from fog_common.wire.api.retraining import ACTIVE_CYCLE_PHASES, Cycle, LoopFile
from fog_common.wire.files.projects import job_projects
from fog_common.wire.types import Finite, NonNegativeInt, ShortStr
from fog_coordinator.state.effects import EffectQueue, JournalRow, JournalTables

LOOP_FORMAT: Final = 1
MAX_KEPT_CYCLES: Final = 20


class Loop(Struct):
    """One model's retraining loop, with its last cycles."""

    file: LoopFile
    user: ShortStr
    started_at: Finite
    stopped: bool = False
    cycles: list[Cycle] = []
    used_label_counts: dict[Id, NonNegativeInt] = field(default={}, name="used")
    """Node -> its `labels_total` at the start of the last cycle that did not fail."""
    pending_label_counts: dict[Id, NonNegativeInt] = field(default={}, name="using")
    """The same for the nodes of the cycle under way."""
    cycle_file: LoopFile | None = field(default=None, name="running")
    """The file with which that cycle began."""
    format: int = LOOP_FORMAT

    @property
    def current_cycle(self) -> Cycle | None:
        """The one under way."""
        return self.cycles[-1] if self.cycles and self.cycles[-1].phase in ACTIVE_CYCLE_PHASES else None

    def token(self, step: str) -> str:
        """By which the newest cycle finds its jobs and its rollout again, so that none is begun twice."""
        cycle = self.cycles[-1]
        return "loop-" + blake3(repr((self.file.model, cycle.number, cycle.started_at, step)).encode()).hexdigest(12)


def decode_loop(body: bytes) -> Loop:
    check_format("a loop", msgspec.json.decode(body).get("format"), LOOP_FORMAT)
    return msgspec.json.decode(body, type=Loop)


class LoopTable:
    def __init__(self, tables: JournalTables, effects: EffectQueue) -> None:
        self._effects = effects
        self.by_model = {loop.file.model: loop for loop in (decode_loop(body) for _, body in tables.get("loops", []))}
        self.wait_reasons: dict[str, str] = {}
        """Model -> what its loop waited for at the last step."""
        self.next_step_at = 0.0

    def write(self, loop: Loop) -> None:
        del loop.cycles[:-MAX_KEPT_CYCLES]
        self.by_model[loop.file.model] = loop
        self._effects.write(JournalRow("loops", (loop.file.model,), msgspec.json.encode(loop)))

    def digests(self) -> list[str]:
        """Of the projects that later cycles will run."""
        projects = (
            code for loop in self.by_model.values() if not loop.stopped for code in job_projects(loop.file.job).values()
        )
        return [code.shipped.file.digest for code in projects if code.shipped is not None]
