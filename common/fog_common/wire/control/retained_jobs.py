"""What a node keeps of jobs that have no worker there, so that a coordinator without its journal can learn of them (ADR 55)."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct, field

from fog_common.ids import Id
from fog_common.wire.types import (
    MAX_FLEET_ITEMS,
    CheckpointLabels,
    HashOrNone,
    NonNegativeFloat,
    NonNegativeInt,
    Task,
    Text,
)

MAX_JOB_ENDS: Final = 64
"""Ends of jobs that a node keeps, the newest ones."""


class PauseRecord(Struct, frozen=True):
    """What the table of a paused job says beside its rows. Only the coordinator reads it."""

    round: NonNegativeInt = 0
    """The last round that was closed."""
    reason: Text = field(default="", name="why")
    sealed: bool = False
    """The job is sealed. Its table has no key while it is paused."""
    age_s: NonNegativeFloat = 0.0
    """Job time at the pause."""
    stale_incarnations: Annotated[dict[Id, NonNegativeInt], Meta(max_length=MAX_FLEET_ITEMS)] = field(
        default={}, name="stale"
    )
    """Node -> incarnation of its last worker before the pause. Only in a whole table, as is `checkpoints`."""
    checkpoints: Annotated[
        dict[Task, Annotated[dict[Id, CheckpointLabels], Meta(max_length=MAX_FLEET_ITEMS)]],
        Meta(max_length=MAX_FLEET_ITEMS),
    ] = field(default={}, name="saves")
    """Task that can move -> node -> labels of its Saves there."""


class RetainedJob(Struct, frozen=True):
    """A table on a node's disk whose job has no worker there. The fields are those of the table."""

    job: Id
    submitted_at: NonNegativeFloat = 0.0
    view: NonNegativeInt = 0
    partial_table: bool = field(default=False, name="partial")
    mac: HashOrNone = field(default="", name="seal")


class JobEnd(Struct, frozen=True):
    """The coordinator's word that a job has ended. It outweighs any table of that job."""

    job: Id
    submitted_at: NonNegativeFloat
    mac: HashOrNone = field(default="", name="seal")
    """By which the coordinator knows that the word is its own."""
