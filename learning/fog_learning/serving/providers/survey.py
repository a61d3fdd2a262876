"""Tests which ONNX Runtime execution providers work on this computer, by running a tiny model as a worker would.

Run it as `python -m fog_learning.serving.providers.survey [PROVIDER…]`. Without arguments it tests the accelerators
that the runtime was built with. It prints a JSON object that maps each provider to the reason why it does not work, or
to an empty string if it does.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Sequence
from typing import Final

from fog_common.wire.serving.deployment import Export, Signature, StoredFile, TensorSpec
from fog_learning.serving.inference.onnx_sessions import CpuGraph, built_providers, runtime_session
from fog_learning.serving.providers.choice import GraphSource, ProviderSelector, candidate_providers
from fog_learning.serving.providers.process import ProviderLimits, ProviderProcess

MATMUL_MODEL: Final = bytes.fromhex(
    "08083a400a110a01780a017812017922064d61744d756c1201675a130a0178120e0a0c080112080a0208100a02081062130a"
    "0179120e0a0c080112080a0208100a02081042040a001011"
)
"""An ONNX file: y = MatMul(x, x), of 16 × 16 floats."""
_X, _Y = (TensorSpec(name, "FP32", (16, 16)) for name in "xy")
_EXPORT: Final = Export("float32", StoredFile("0" * 64, len(MATMUL_MODEL)), Signature((_X,), (_Y,), batches=False))
"""The description of that file: its precision, a dummy digest with its size, and its inputs and outputs."""


def survey_providers(configured: Sequence[str] | None) -> dict[str, str]:
    """Return for each provider why it does not work, or an empty string if it does."""
    problems = {}
    built = built_providers()
    for name in candidate_providers(configured, built):
        selector = ProviderSelector(
            [name], built, lambda provider: ProviderProcess(provider, ProviderLimits(load_s=120.0))
        )
        # The selector tries in the background to move the model from the CPU to the provider, and notes why it cannot.
        # The model's largest batch is 1, and it has no extra inputs.
        graph = selector.accelerate(
            CpuGraph(runtime_session(MATMUL_MODEL)), GraphSource(lambda: MATMUL_MODEL, _EXPORT, 1, {})
        )
        selector.wait_until_idle()
        problems[name] = selector.state().note.removeprefix(f"{name}: ")
        del graph  # the selector holds it only weakly, so it had to be referenced until here
    return problems


if __name__ == "__main__":
    logging.disable()
    print(json.dumps(survey_providers(sys.argv[1:] or None)))  # noqa: T201
