"""The section `model` of a job that takes a trained model from the coordinator's registry."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from fog_common import config
from fog_common.wire.modules import ShippedModule
from fog_common.wire.serving import Precision
from fog_learning.job.sections import JobFile


class RegisteredModel(Struct, frozen=True, forbid_unknown_fields=True):
    registry: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9-]{0,31}(:[a-z0-9][a-z0-9-]{0,31})?\Z", description="NAME, NAME:N or NAME:TAG")]
    """NAME alone is its newest version. The coordinator fixes the number at submit."""
    precision: Precision = "float32"
    module: ShippedModule | None = None
    """Set by the coordinator: the code of the version's model, if the job runs it."""

    @property
    def name(self) -> str:
        return self.registry.partition(":")[0]

    @property
    def version(self) -> int:
        """0 unless a number is given."""
        number = self.registry.partition(":")[2]
        return int(number) if number.isdecimal() else 0


def registered_model(job: JobFile) -> RegisteredModel | None:
    """None for a job with another kind of model. ConfigError names the key at fault."""
    return config.convert(job.model, RegisteredModel, key="model") if "registry" in job.model else None
