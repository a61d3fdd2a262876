"""The state of the retraining loops, as the journal stores it.

The decisions are made in `fog_coordinator.retraining`.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec
from blake3 import blake3
from msgspec import Struct, field

from fog_common.compat.formats import check_format
from fog_common.ids import Id
from fog_common.wire.api.retraining import ACTIVE_CYCLE_PHASES, Cycle, LoopFile
from fog_common.wire.files.projects import job_projects
from fog_common.wire.types import Finite, NonNegativeInt, ShortStr
from fog_coordinator.state.effects import EffectQueue, JournalRow, StoredRows

LOOP_FORMAT: Final = 1
MAX_KEPT_CYCLES: Final = 20
_CYCLE_JOB_TOKEN: Final = re.compile(r"[^/]*/loop-[0-9a-f]{24}")


class Loop(Struct):
    """The retraining loop of one model, with its most recent cycles."""

    file: LoopFile
    user: ShortStr
    started_at: Finite
    stopped: bool = False
    cycles: list[Cycle] = []
    used_label_counts: dict[Id, NonNegativeInt] = field(default={}, name="used")
    """How many labels each node had received at the start of the last cycle that did not fail."""
    pending_label_counts: dict[Id, NonNegativeInt] = field(default={}, name="using")
    """How many labels each node had received at the start of the current cycle."""
    cycle_file: LoopFile | None = field(default=None, name="running")
    """The loop's settings as they were when the current cycle began."""
    gating_label_counts: dict[Id, NonNegativeInt] = {}
    """How many labels each node had received when the current cycle's gate began."""
    format: int = LOOP_FORMAT

    @property
    def current_cycle(self) -> Cycle | None:
        """The cycle that is under way, if there is one."""
        return self.cycles[-1] if self.cycles and self.cycles[-1].phase in ACTIVE_CYCLE_PHASES else None

    def token(self, step: str) -> str:
        """Return the idempotency token of one action of the newest cycle, such as submitting a job. `step` names it.

        The cycle finds its jobs and its rollout again by these tokens, so that none is started twice.
        """
        cycle = self.cycles[-1]
        return "loop-" + blake3(repr((self.file.model, cycle.number, cycle.started_at, step)).encode()).hexdigest(12)


def is_cycle_job(job_token: str) -> bool:
    """Whether a loop has submitted the job that has this token, which is `USER/` followed by `Loop.token`."""
    return _CYCLE_JOB_TOKEN.fullmatch(job_token) is not None


def decode_loop(body: bytes) -> Loop:
    check_format("a loop", msgspec.json.decode(body).get("format"), LOOP_FORMAT)
    return msgspec.json.decode(body, type=Loop)


class LoopTable:
    """All retraining loops, by the name of their model."""

    def __init__(self, tables: StoredRows, effects: EffectQueue) -> None:
        """Load the loops from the journal's `tables`. Changes are queued in `effects` and written later."""
        self._effects = effects
        self.by_model: dict[str, Loop] = tables["loops"]
        self.wait_reasons: dict[str, str] = {}
        """For each model, what its loop was waiting for when it was last examined."""
        self.next_step_at = 0.0
        """The earliest time at which the loops are examined again."""

    def write(self, loop: Loop) -> None:
        del loop.cycles[:-MAX_KEPT_CYCLES]
        self.by_model[loop.file.model] = loop
        self._effects.write(JournalRow("loops", (loop.file.model,), msgspec.json.encode(loop)))

    def digests(self) -> list[str]:
        """Return the digests of the users' uploaded code that later cycles will run, so that those files are kept."""
        projects = (
            code for loop in self.by_model.values() if not loop.stopped for code in job_projects(loop.file.job).values()
        )
        # `shipped` describes the uploaded copy of a folder of code.
        return [code.shipped.file.digest for code in projects if code.shipped is not None]
