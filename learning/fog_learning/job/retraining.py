"""The job file's section `retrain`, with which a job starts from a model version in the coordinator's registry.

The job may also train on captured examples, which are requests that the nodes have stored while serving that model.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from fog_common.wire.api.models import ModelReference
from fog_common.wire.serving.deployment import StoredFile
from fog_common.wire.types import RatioBelowOne, StrictStruct


class Retrain(StrictStruct):
    model: ModelReference
    """The version to start from, by number (`NAME:N`) or by tag (`NAME:TAG`). The job keeps its input scaling, columns
    and classes. A classifier that is trained with the method `fedavg`, `fog` or `gossip` also gets the labelled
    examples that each node has captured while serving NAME, unless the job moves examples between nodes.
    """
    old_rows: RatioBelowOne = 0.5
    """The fraction of each batch that comes from `data`, so that the model does not forget. With `0` the nodes need no
    data set. Differential privacy per row samples all examples alike, and a Learner mixes them itself.
    """
    reason: Annotated[str, Meta(max_length=500)] = ""
    """Why the new version is made. The registry keeps it."""
    source: StoredFile | None = None
    """Do not set this yourself. The coordinator records here the version's file."""

    @property
    def name(self) -> str:
        return self.model.partition(":")[0]
