"""The section `model` of a job file that serves or exports a trained model from the coordinator's registry.

The registry keeps numbered versions of each model. A version has a card, which describes how it was trained, and may
have exports, which are ONNX files of one precision.
"""

from __future__ import annotations

from typing import Any

from msgspec import UNSET

from fog_common import config
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.api.models import ModelReference, split_reference
from fog_common.wire.files.modules import ShippedModule
from fog_common.wire.serving.deployment import Precision, StoredFile
from fog_common.wire.types import StrictStruct
from fog_learning.job.learner import LearnerSection
from fog_learning.job.sections import JobFile


class RegisteredModel(StrictStruct):
    registry: ModelReference
    """A trained model in the registry, as `NAME:N`, `NAME:TAG`, or just `NAME` for the newest that is not set aside. The version is
    fixed when the job is submitted.
    """
    precision: Precision = "float32"
    """With `registry`, which export of the version to use, by the type of its weights."""
    module: ShippedModule | None = None
    """Do not set this beside `registry`. If the version is a custom model and the job runs its code, the coordinator
    records here the Python file that defines it.
    """
    source: StoredFile | None = None
    """Do not set this yourself. For a job that does not serve, the coordinator records here the version's file."""
    card: ModelCard | None = None
    """Do not set this yourself. For a job that does not serve, the coordinator records here the version's description.
    """
    learner: dict[str, Any] | None = None
    """Do not set this yourself. `fogctl model export --project` records here the Learner that exports the version, in
    place of the one that trained it.
    """

    @property
    def name(self) -> str:
        return split_reference(self.registry)[0]

    @property
    def version(self) -> int:
        """The version number, or 0 if the reference has a tag or only a name."""
        number = split_reference(self.registry)[1]
        return number if isinstance(number, int) else 0


def registered_model(job: JobFile) -> RegisteredModel | None:
    """Parse the job's `model` section if it names a model in the registry, and otherwise return None.

    Raises:
        ConfigError: The section is malformed. The error names the key at fault.
    """
    return config.convert(job.model, RegisteredModel, key="model") if "registry" in job.model else None


def card_learner(card: ModelCard | None) -> LearnerSection | None:
    """Read the `learner` section of a card; None if it has none. Raises ConfigError if it is malformed, since a card
    may come from anybody.
    """
    if card is None or card.learner is UNSET:
        return None
    return config.convert(card.learner, LearnerSection, key="learner")
