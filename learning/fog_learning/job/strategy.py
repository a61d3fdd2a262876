"""The job file's section `strategy`, which names a Strategy: a user's own code with which the server makes the next
model from a round's updates.

The docstrings of the fields are shown to users in the reference.
"""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, field

from fog_common.wire.files.projects import ShippedProject
from fog_common.wire.types import StrictStruct, WaitSeconds
from fog_learning.job.learner import Reference

EntryName = Annotated[
    str,
    Meta(
        pattern=r"^([A-Za-z0-9][A-Za-z0-9_.-]{0,63})?\Z", description="the name of an entry point, such as fedadagrad"
    ),
]


class StrategySection(StrictStruct, omit_defaults=True):
    factory: Reference = field(default="", name="import")
    """Your Strategy, as `"module:Name"`. It is a subclass of `foglearn.Strategy`, or a function that returns one, and
    is called with `arguments`.
    """
    name: EntryName = ""
    """An installed Strategy to run instead of `import`, by the name of its entry point in the group
    `foglearn.strategies`. The node that aggregates must have the package, and list its module in `allow_models`.
    """
    arguments: dict[str, Any] = {}
    """Keyword arguments for the Strategy."""
    timeout_s: WaitSeconds = 600.0
    """How many seconds one call of the Strategy may take."""
    project: str = ""
    """The folder with your code, relative to the job file. It is sent to the node that aggregates. If it is left out,
    the job file's folder is used if the module is there, and otherwise the module must be installed on that node.
    """
    shipped: ShippedProject | None = None
    """Do not set this yourself. When the job is submitted, it replaces `project` and describes the folder's archive and
    signature.
    """
    roles: tuple[str, ...] = ()
    """Do not set this yourself. The coordinator records here the roles, such as `server`, that need the project."""

    @property
    def title(self) -> str:
        """The name by which the job refers to the Strategy."""
        return self.factory or self.name
