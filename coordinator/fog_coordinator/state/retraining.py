"""The retraining loops, as the journal has them. Pure."""

from __future__ import annotations

from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct

from fog_common.compat.formats import check_format
from fog_common.ids import Id
from fog_common.wire.api.retraining import UNDER_WAY, Cycle, LoopFile
from fog_common.wire.files.projects import job_projects
from fog_common.wire.types import Finite, Whole, Word
from fog_coordinator.state.effects import EffectQueue, Row, Tables

LOOP_FORMAT: Final = 1
KEPT_CYCLES: Final = 20


class Loop(Struct):
    """One model's retraining loop, with its last cycles."""

    file: LoopFile
    user: Word
    started_at: Finite
    stopped: bool = False
    cycles: list[Cycle] = []
    used: dict[Id, Whole] = {}
    """Node -> its `labels_total` at the start of the last cycle that did not fail."""
    using: dict[Id, Whole] = {}
    """The same for the nodes of the cycle under way."""
    running: LoopFile | None = None
    """The file with which that cycle began."""
    format: int = LOOP_FORMAT

    @property
    def cycle(self) -> Cycle | None:
        """The one under way."""
        return self.cycles[-1] if self.cycles and self.cycles[-1].phase in UNDER_WAY else None

    def token(self, step: str) -> str:
        """By which the newest cycle finds its jobs and its rollout again, so that none is begun twice."""
        cycle = self.cycles[-1]
        return "loop-" + blake3(repr((self.file.model, cycle.number, cycle.started_at, step)).encode()).hexdigest(12)


def decode_loop(body: bytes) -> Loop:
    check_format("a loop", msgspec.json.decode(body).get("format"), LOOP_FORMAT)
    return msgspec.json.decode(body, type=Loop)


class LoopTable:
    def __init__(self, tables: Tables, out: EffectQueue) -> None:
        self._out = out
        self.by_model = {loop.file.model: loop for loop in (decode_loop(body) for _, body in tables.get("loops", []))}
        self.lines: dict[str, str] = {}
        """Model -> what its loop waited for at the last step."""
        self.step_at = 0.0

    def write(self, loop: Loop) -> None:
        del loop.cycles[:-KEPT_CYCLES]
        self.by_model[loop.file.model] = loop
        self._out.write(Row("loops", (loop.file.model,), msgspec.json.encode(loop)))

    def digests(self) -> list[str]:
        """Of the projects that later cycles will run."""
        projects = (code for loop in self.by_model.values() if not loop.stopped for code in job_projects(loop.file.job).values())
        return [code.shipped.file.digest for code in projects if code.shipped is not None]
