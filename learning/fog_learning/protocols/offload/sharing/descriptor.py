"""What a training method declares so that its nodes may share some of their rows (`data.shared`).

This module lists the messages, the ops, the keeper's role, and the checks of the job's settings.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fog_common.errors import ConfigError
from fog_learning.core.method import Role
from fog_learning.core.op_table import ops_named
from fog_learning.job.sections import JobFile
from fog_learning.protocols.offload.sharing.keeper import RowKeeper
from fog_learning.protocols.offload.sharing.messages import RowSample, SharedRowSet
from fog_learning.protocols.offload.sharing.sharer import KEEPER_ROLE, SampleSharer


def keeper_count(job: JobFile, plan: Struct) -> int:
    """Return how many keepers the job needs. The method's settings, `plan`, make no difference."""
    return int(job.data.shared is not None)


MESSAGES: Final = (RowSample, SharedRowSet)
OPS: Final = ops_named("sample_rows", "check_samples", "share_rows")
ROLE: Final = Role(KEEPER_ROLE, RowKeeper, bound="free", count=keeper_count, insight=True, talks_to=("trainer",))
"""The keeper's role.

It is not tied to a node with data ("free"), but runs only on a node that may see other nodes' rows (`insight`).
"""


def build_sharer(job: JobFile, slot: int) -> SampleSharer | None:
    """Return the component with which a trainer shares its rows, or None if the job shares none."""
    return None if job.data.shared is None else SampleSharer(slot)


def check_sharing(job: JobFile) -> None:
    """Raise ConfigError if the job's settings do not allow its rows to be shared."""
    if job.data.shared is not None and not job.privacy.share_samples:
        raise ConfigError(
            "data.shared: examples leave their nodes only with consent; set privacy: {share_samples: true}"
        )
    if job.data.shared is not None and job.data.arrive is not None:
        raise ConfigError(
            "data.shared: examples that arrive during the job (data.arrive) are moved by the method; "
            "remove one of the two"
        )
