"""The setting of `split-inference`: nodes, links, models, the ways to serve them, and the fleet on which they run, simulated or live."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache
from typing import Any, Final, Protocol

import msgspec
import numpy as np
from msgspec import Struct

from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.api.serving import ModelSplitInfo
from fog_common.wire.data.consent import NodeAllowList, RowPolicies
from fog_common.wire.data.inputs import Inputs
from fog_learning.core.arrays import Array, Arrays
from fog_learning.core.costs.cut_codecs import CutType
from fog_learning.models import resolve_model
from fog_learning.models.initial_weights import initial_weights
from fog_learning.serving.export.files import ExportFiles
from fog_learning.serving.export.source import export_source
from fog_learning.serving.inference.split_settings import AUTO, INPUT, NONE
from fog_sim.links import PRESETS, LinkModel, NodeModel

DEVICE, PRIVATE_DEVICE, EDGE, CLOUD = "device", "private-device", "edge-1", "cloud-1"
TIER_OF: Final = {DEVICE: "thing", PRIVATE_DEVICE: "thing", EDGE: "edge", CLOUD: "cloud"}
NODE_MODELS: Final = {
    "thing": NodeModel(flops=4e9, board="pi4"),
    "edge": NodeModel(flops=20e9, board="pi5"),
    "cloud": NodeModel(flops=50e9, board="server"),
}
"""The simulator's usual node, fog node and cloud."""
LINKS: Final = {name: link for name in ("lan", "wifi", "lte") if (link := PRESETS[name].link) is not None}
"""From a device to the broker, which runs on the edge node."""
WAN: Final = LinkModel(up_bytes_s=12.5e6, down_bytes_s=12.5e6, latency_s=0.01)
"""From the broker to the cloud: 100 Mbit/s to a data centre of the region; assumed."""
PRIVATE_DEVICE_POLICY: Final = RowPolicies(rows_to=NodeAllowList(), activations_to=NodeAllowList(nodes=(EDGE, CLOUD)))
"""The policy of PRIVATE."""
INPUT_SHAPES: Final = {"lenet5": (3, 32, 32), "alexnet": (3, 96, 96)}
CLASSES: Final = tuple("0123456789")
PATCH_PIXELS: Final = 8


class ServingOption(Struct, frozen=True):
    """One serving job. helper: the node behind a named cut."""

    cut: str
    helper: str = ""
    activations: CutType = "float32"
    objective: str = "latency"
    entry: str = DEVICE

    @property
    def sends_activations(self) -> bool:
        return self.cut not in (NONE, INPUT)

    @property
    def title(self) -> str:
        if self.cut == AUTO:
            return ", ".join([AUTO, self.activations, self.objective, *["private"] * (self.entry == PRIVATE_DEVICE)])
        if self.sends_activations:
            return f"{self.cut}, {self.activations}, to {TIER_OF[self.helper]}"
        return f"{TIER_OF.get(self.helper, 'device')} only"

    def job(self, name: str) -> dict[str, Any]:
        """The job serves the model of its name. A named cut has no fallback, so that each answer has taken that cut."""
        method: dict[str, Any] = {"name": "serve", "cut": self.cut, "activations": self.activations}
        job = {
            "name": name,
            "method": method,
            "model": {"registry": name},
            "nodes": {"select": {"names": [self.entry]}},
        }
        if self.cut == AUTO:
            return job | {"placement": {"objective": self.objective}}
        return job | (
            {"method": method | {"fallback": False}, "placement": {"names": [self.helper]}} if self.helper else {}
        )


class Testbed(Protocol):
    """The nodes of TIER_OF, with a model in the registry."""

    def now(self) -> float: ...

    def wait(self, seconds: float) -> None: ...

    def set_link(self, link: str) -> None:
        """Of both devices; a key of LINKS."""

    def submit(self, option: ServingOption) -> str:
        """Returns the job."""

    def cancel(self, job: str) -> None: ...

    def current_cut(self, job: str) -> ModelSplitInfo | None:
        """None while its entry does not answer. That of a job without blocks is settled and names no way."""

    def infer(self, job: str, image: Array) -> Array | None:
        """The scores; None for any other reply."""

    def link_bytes(self) -> int:
        """All bytes so far on the links of the devices, both ways."""


OpenTestbed = Callable[[str], AbstractContextManager[Testbed]]
"""Takes the model's name."""


@cache
def untrained_model_bytes(model: str) -> bytes:
    """The model with its first weights, as the result of a job."""
    shape = INPUT_SHAPES[model]
    card = ModelCard(
        job=model, model={"name": model}, outputs=len(CLASSES), inputs=Inputs(shape, (127.5,), (64.0,), classes=CLASSES)
    )
    weights = initial_weights(resolve_model(card.model, shape, card.outputs), seed=0)
    return bytes(Arrays(weights).encode({MODEL_CARD_KEY: msgspec.json.encode(card).decode()}))


@cache
def export_of(model: str) -> ExportFiles:
    return export_source(untrained_model_bytes(model))


def synthetic_image(model: str, seed: int) -> Array:
    """One row of whole numbers from 0 to 255. Patches of one colour make the scores of two pictures differ more than noise does."""
    channels, height, width = INPUT_SHAPES[model]
    patches = np.random.default_rng(seed).integers(0, 256, (1, channels, height // PATCH_PIXELS, width // PATCH_PIXELS))
    return patches.repeat(PATCH_PIXELS, 2).repeat(PATCH_PIXELS, 3).astype(np.float32)
