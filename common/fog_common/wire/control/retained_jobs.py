"""What a node keeps of jobs that have no worker there, so that a coordinator without its journal can learn of them (ADR 55)."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta, Struct

from fog_common.ids import Id
from fog_common.wire.types import MANY, Amount, HashOrNone, SaveLabels, Task, Text, Whole

MOST_ENDS: Final = 64
"""Ends of jobs that a node keeps, the newest ones."""


class Pause(Struct, frozen=True):
    """What the table of a paused job says beside its rows. Only the coordinator reads it."""

    round: Whole = 0
    """The last round that was closed."""
    why: Text = ""
    sealed: bool = False
    """The job is sealed. Its table has no key while it is paused."""
    age_s: Amount = 0.0
    """Job time at the pause."""
    stale: Annotated[dict[Id, Whole], Meta(max_length=MANY)] = {}
    """Node -> incarnation of its last worker before the pause. Only in a whole table, as is `saves`."""
    saves: Annotated[dict[Task, Annotated[dict[Id, SaveLabels], Meta(max_length=MANY)]], Meta(max_length=MANY)] = {}
    """Task that can move -> node -> labels of its Saves there."""


class HeldJob(Struct, frozen=True):
    """A table on a node's disk whose job has no worker there. The fields are those of the table."""

    job: Id
    submitted_at: Amount = 0.0
    view: Whole = 0
    partial: bool = False
    seal: HashOrNone = ""


class JobEnd(Struct, frozen=True):
    """The coordinator's word that a job has ended. It outweighs any table of that job."""

    job: Id
    submitted_at: Amount
    seal: HashOrNone = ""
    """By which the coordinator knows that the word is its own."""
