"""Writes the result file of a vertical federated learning job, for tests that load such a model.

The model has one branch of layers for each source (a node with its own features of the examples). A junction layer may
combine the branches. The file's metadata holds a model card, which describes the network and its inputs.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import torch
from torch import nn

from fog_common.wire import tensors
from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard, SourceInputs
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.torch_weights import Weights, encode
from fog_learning.job.views import View
from fog_learning.models import resolve_model
from fog_learning.models.joint import build_joint_network
from fog_learning.models.sources import JointSpec, branch_spec

MODEL: dict[str, Any] = {"name": "mlp", "hidden": [4, 3]}


def write_result(
    folder: Path,
    inputs: Inputs,
    sources: dict[str, SourceInputs],
    junction: bool = True,
    without: str | tuple[str, ...] = "none",
    **card: Any,
) -> tuple[Path, nn.Module]:
    """Write a result with random weights, and return its file and its network, which does not normalise its inputs.

    Args:
        without: Tensors whose names start with this prefix, or with one of these, are left out of the file.
        card: Further fields of the model card. The key `sources_told` replaces the card's sources, so that they differ
            from those of the network.
    """
    shapes = [
        View(channels=list(source.channels)).shape((inputs.for_dataset(source.data) or inputs).shape)
        for source in sources.values()
    ]
    default_shape = next(shape for shape, source in zip(shapes, sources.values(), strict=True) if not source.model)
    full_spec = resolve_model(MODEL, default_shape, 2)
    branches = (
        branch_spec(View(model=source.model), MODEL, full_spec, shape, 1)
        for shape, source in zip(shapes, sources.values(), strict=True)
    )
    module = build_joint_network(JointSpec(tuple(branches), full_spec, 1, junction))
    rng = torch.Generator().manual_seed(4)
    for parameter in module.parameters():
        nn.init.uniform_(parameter, -1.0, 1.0, generator=rng)
    weights = Weights({name: tensor for name, tensor in module.state_dict().items() if not name.startswith(without)})
    model_card = ModelCard(
        job="j", outputs=2, inputs=inputs, sources=card.pop("sources_told", sources), **{"model": MODEL, **card}
    )
    file = folder / "j.safetensors"
    metadata = {MODEL_CARD_KEY: msgspec.json.encode(model_card).decode()}
    file.write_bytes(b"".join(tensors.replace_metadata(encode(weights), metadata)))
    return file, module.eval()
