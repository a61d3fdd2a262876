"""What a node keeps about jobs that have no worker on it, such as paused or ended ones.

A coordinator that has lost its database recovers these jobs from the nodes. `submitted_at` distinguishes successive
jobs with the same name. Design record 55 in docs/design/adr gives the reasons.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct, field

from fog_common.ids import Id
from fog_common.wire.types import (
    CheckpointLabels,
    FleetItemsBy,
    HashOrNone,
    NonNegativeFloat,
    NonNegativeInt,
    Task,
    Text,
)

MAX_JOB_ENDS: Final = 64
"""How many of the newest `JobEnd` notices a node keeps."""


class PauseRecord(Struct, frozen=True):
    """The state of a paused job, which nodes store with its placement table. Only the coordinator reads it."""

    round: NonNegativeInt = 0
    """The last round that was closed."""
    reason: Text = field(default="", name="why")
    sealed: bool = False
    """The job is encrypted end to end. While it is paused, its table omits the encryption key."""
    age_s: NonNegativeFloat = 0.0
    """The seconds for which the job had run when it was paused."""
    stale_incarnations: FleetItemsBy[Id, NonNegativeInt] = field(default={}, name="stale")
    """The incarnation (the sequence number) of each node's last worker process before the pause. Workers up to that
    number are outdated. Only a full table has this and `checkpoints`.
    """
    checkpoints: FleetItemsBy[Task, FleetItemsBy[Id, CheckpointLabels]] = field(default={}, name="saves")
    """For each task that can move to another node, the numbers of its checkpoints on each node."""


class RetainedJob(Struct, frozen=True):
    """A summary of a placement table that is on a node's disk, although its job has no worker there."""

    job: Id
    submitted_at: NonNegativeFloat = 0.0
    view: NonNegativeInt = 0
    partial_table: bool = field(default=False, name="partial")
    mac: HashOrNone = field(default="", name="seal")
    """The coordinator's message authentication code for the table."""


class JobEnd(Struct, frozen=True):
    """The coordinator's notice that a job has ended. It overrides any placement table of that job."""

    job: Id
    submitted_at: NonNegativeFloat
    mac: HashOrNone = field(default="", name="seal")
    """Lets the coordinator verify that it issued this notice."""
