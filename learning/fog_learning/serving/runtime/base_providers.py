"""Lets a training node run a frozen base on its execution providers (accelerators), as it would a served model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from fog_common.wire.serving.deployment import Export, Signature, TensorSpec
from fog_learning.job.pretrained import Pretrained
from fog_learning.models.pretrained.base_session import RunGraph
from fog_learning.models.pretrained.frozen_graph import GRAPH_INPUT
from fog_learning.serving.inference.onnx_sessions import CpuGraph, built_providers
from fog_learning.serving.providers.choice import GraphSource, ProviderSelector
from fog_learning.serving.providers.process import ProviderLimits, ProviderProcess


def accelerate_base(
    providers: Sequence[str] | None,
    limits: ProviderLimits,
    session: Any,
    read_model: Callable[[], bytes],
    section: Pretrained,
) -> RunGraph:
    """Return a graph that computes on the CPU until a provider has given the same features.

    `providers` are those of the agent's configuration, or None to try all. `Accelerate` explains the last three.
    """
    selector = ProviderSelector(providers, built_providers(), lambda provider: ProviderProcess(provider, limits))
    signature = Signature(
        inputs=(TensorSpec(GRAPH_INPUT, "FP32", (1, *section.raw_shape)),),
        outputs=(TensorSpec(section.pinned.output_name, "FP32", (1, *section.pinned.feature_shape)),),
        batches=False,
    )
    source = GraphSource(read_model, Export("float32", section.pinned.file, signature), 1, {})
    return selector.accelerate(CpuGraph(session), source).run
