"""The configuration section `policy.alarms`, in which the node's owner lets alarms leave the node."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from msgspec import Meta

from fog_common.wire.types import StrictStruct


class AlarmPolicy(StrictStruct):
    evidence_days: Annotated[float, Meta(ge=0, le=3650)] = 30.0
    """How long this node keeps the readings or photos of an alarm. It keeps each machine's curves for as long, but for
    a week at most. The evidence of a confirmed fault and the sample of any verdict do not expire: they stay until they
    are erased, the verdict is taken back, or their room is used up. Only `capture.labellers` can see evidence, and a
    camera's whole picture. With 0, none is kept or shown, whatever the verdict.
    """


def alarm_store_file(state_dir: Path) -> Path:
    return state_dir / "alarms" / "alarms.sqlite"


def lesson_store_file(state_dir: Path) -> Path:
    return state_dir / "alarms" / "lessons.sqlite"
