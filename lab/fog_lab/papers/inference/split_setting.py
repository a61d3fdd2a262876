"""The nodes, links, models and serving options of the experiment `split-inference`, and its testbed interface.

The experiment follows Neurosurgeon (Kang et al. 2017).
"""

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

DEVICE = "device"
PRIVATE_DEVICE = "private-device"
EDGE = "edge-1"
CLOUD = "cloud-1"
TIER_OF: Final = {DEVICE: "thing", PRIVATE_DEVICE: "thing", EDGE: "edge", CLOUD: "cloud"}
NODE_MODELS: Final = {
    "thing": NodeModel(flops=4e9, board="pi4"),
    "edge": NodeModel(flops=20e9, board="pi5"),
    "cloud": NodeModel(flops=50e9, board="server"),
}
"""The simulator's hardware model of each tier: a Raspberry Pi 4, a Raspberry Pi 5 and a server."""
LINKS: Final = {name: link for name in ("lan", "wifi", "lte") if (link := PRESETS[name].link) is not None}
"""The links from a device to the broker, which runs on the edge node."""
WAN: Final = LinkModel(up_bytes_s=12.5e6, down_bytes_s=12.5e6, latency_s=0.01)
"""The link from the broker to the cloud. We assume 100 Mbit/s to a regional data centre."""
PRIVATE_DEVICE_POLICY: Final = RowPolicies(rows_to=NodeAllowList(), activations_to=NodeAllowList(nodes=(EDGE, CLOUD)))
"""The private device may send activations to the edge and the cloud, but its raw inputs ("rows") to nobody."""
INPUT_SHAPES: Final = {"lenet5": (3, 32, 32), "alexnet": (3, 96, 96)}
CLASSES: Final = tuple("0123456789")
PATCH_PIXELS: Final = 8


class ServingOption(Struct, frozen=True):
    """One way to serve a model, which becomes one serving job.

    `entry` is the node that receives requests. `cut` is a block's name, or NONE (all on the entry), INPUT (all on the
    helper) or AUTO. `helper` is the node that runs the blocks after a fixed cut point.
    """

    cut: str
    helper: str = ""
    activations: CutType = "float32"
    objective: str = "latency"
    """What AUTO minimises: latency, energy or bytes."""
    entry: str = DEVICE

    @property
    def sends_activations(self) -> bool:
        return self.cut not in (NONE, INPUT)

    @property
    def title(self) -> str:
        if self.cut == AUTO:
            words = [AUTO, self.activations, self.objective]
            if self.entry == PRIVATE_DEVICE:
                words.append("private")
            return ", ".join(words)
        if self.sends_activations:
            return f"{self.cut}, {self.activations}, to {TIER_OF[self.helper]}"
        return f"{TIER_OF.get(self.helper, 'device')} only"

    def job(self, name: str) -> dict[str, Any]:
        """Return a job that serves the model `name`.

        A fixed cut may not fall back to computing on the entry node, so every answer has used that cut.
        """
        method: dict[str, Any] = {"name": "serve", "cut": self.cut, "activations": self.activations}
        job = {
            "name": name,
            "method": method,
            "model": {"registry": name},
            "nodes": {"select": {"names": [self.entry]}},
        }
        if self.cut == AUTO:
            return job | {"placement": {"objective": self.objective}}
        if self.helper:
            return job | {"method": method | {"fallback": False}, "placement": {"names": [self.helper]}}
        return job


class Testbed(Protocol):
    """A simulated or live fleet with the nodes of TIER_OF, and a model in its registry."""

    def now(self) -> float: ...

    def wait(self, seconds: float) -> None: ...

    def set_link(self, link: str) -> None:
        """Switch both devices to this link, which is a key of LINKS."""

    def submit(self, option: ServingOption) -> str:
        """Submit a serving job and return its name."""

    def cancel(self, job: str) -> None: ...

    def current_cut(self, job: str) -> ModelSplitInfo | None:
        """Return how the job splits its model, or None while its entry node does not answer.

        The result's `settled` says that the job has finished measuring and uses the cut that it has chosen. For a job
        that does not split its model, it is always true, and no blocks are listed.
        """

    def infer(self, job: str, image: Array) -> Array | None:
        """Return the class scores, or None if the request fails."""

    def link_bytes(self) -> int:
        """Return all bytes that have crossed the devices' links so far, in both directions."""


OpenTestbed = Callable[[str], AbstractContextManager[Testbed]]
"""A function that opens a testbed for the model with the given name."""


@cache
def untrained_model_bytes(model: str) -> bytes:
    """Return the model's initial weights, encoded like the result of a job."""
    shape = INPUT_SHAPES[model]
    # The model's inputs are (pixel - 127.5) / 64.
    card = ModelCard(
        job=model, model={"name": model}, outputs=len(CLASSES), inputs=Inputs(shape, (127.5,), (64.0,), classes=CLASSES)
    )
    weights = initial_weights(resolve_model(card.model, shape, card.outputs), seed=0)
    return bytes(Arrays(weights).encode({MODEL_CARD_KEY: msgspec.json.encode(card).decode()}))


@cache
def export_of(model: str) -> ExportFiles:
    """Return the untrained model as ONNX files, both whole and block by block."""
    return export_source(untrained_model_bytes(model))


def synthetic_image(model: str, seed: int) -> Array:
    """Return a batch of one image with integer values from 0 to 255.

    It consists of uniform patches, because these make the scores of two images differ more than noise does.
    """
    channels, height, width = INPUT_SHAPES[model]
    patches = np.random.default_rng(seed).integers(0, 256, (1, channels, height // PATCH_PIXELS, width // PATCH_PIXELS))
    return patches.repeat(PATCH_PIXELS, 2).repeat(PATCH_PIXELS, 3).astype(np.float32)
