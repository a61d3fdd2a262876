"""The trained model from which a simulated retraining job starts.

The job's key `retrain.model` names it as `NAME:N`, version N in the coordinator's model registry. A simulation starts
with an empty registry, so a local file stands in for that version.
"""

from __future__ import annotations

import os
from pathlib import Path

from msgspec import UNSET, Struct
from msgspec.structs import replace

from fog_common.errors import ConfigError
from fog_common.wire.api.jobs import ModelCard
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.model_card import read_card
from fog_learning.job.base_weights import local_name
from fog_learning.training.backends.base_weights import candidate_paths
from fog_sim.coordinator import SimCoordinator


class ParentVersion(Struct, frozen=True):
    """A weights file, with the model card in it that describes the architecture and the inputs."""

    name: str
    file: Path
    card: ModelCard

    @classmethod
    def find(cls, reference: str) -> ParentVersion:
        """Read $FOGLEARN_DATA/NAME.safetensors for `NAME:N`.

        Raises ConfigError if it is missing, or is not the result of a job.
        """
        name = local_name(reference)
        file = next((path for path in candidate_paths(name, {}, os.environ) if path.is_file()), None)
        if file is None:
            raise ConfigError(
                "retrain.model: a simulation has no registry, "
                f"so {reference} means $FOGLEARN_DATA/{name}.safetensors, which is missing; "
                f"put the result there, with `fogctl sim --out` or `fogctl model pull {reference}`"
            )
        card = read_card(str(file), file.read_bytes())[0]
        return cls(name, file, card)

    @property
    def weight_files(self) -> dict[str, str]:
        """The file by its name, in the form in which a node's configuration lists its local weight files."""
        return {self.name: str(self.file)}

    @property
    def inputs(self) -> Inputs | None:
        """The model's input shape, scaling and classes, without the digest of its frozen weights."""
        return None if self.card.inputs is None else replace(self.card.inputs, frozen=UNSET)

    def register(self, coordinator: SimCoordinator) -> None:
        """Add the weights to the simulated registry, without any exports (ONNX files for serving)."""
        coordinator.add_model(self.name, self.file.read_bytes(), card=self.card, exports={})
