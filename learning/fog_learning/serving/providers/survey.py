"""`python -m fog_learning.serving.providers.survey [PROVIDER…]`: try a tiny model on providers, as a worker would.

Prints JSON: provider -> why it does not work here, or ''. Without arguments: the accelerators that the runtime was built with.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Sequence
from typing import Final

from fog_common.wire.serving.deployment import Export, Signature, StoredFile, TensorSpec
from fog_learning.serving.inference.onnx_sessions import CpuGraph, built_providers, runtime_session
from fog_learning.serving.providers.choice import Providers, Source, candidates
from fog_learning.serving.providers.process import Limits, ProviderProcess

SQUARE: Final = bytes.fromhex(
    "08083a400a110a01780a017812017922064d61744d756c1201675a130a0178120e0a0c080112080a0208100a02081062130a"
    "0179120e0a0c080112080a0208100a02081042040a001011"
)
"""An ONNX file: y = MatMul(x, x), of 16 × 16 floats."""
_X, _Y = (TensorSpec(name, "FP32", (16, 16)) for name in "xy")
_EXPORT: Final = Export("float32", StoredFile("0" * 64, len(SQUARE)), Signature((_X,), (_Y,), batches=False))


def survey(named: Sequence[str] | None) -> dict[str, str]:
    found, built = {}, built_providers()
    for name in candidates(named, built):
        providers = Providers([name], built, lambda provider: ProviderProcess(provider, Limits(load_s=120.0)))
        graph = providers.offer(CpuGraph(runtime_session(SQUARE)), Source(lambda: SQUARE, _EXPORT, 1, {}))
        providers.settle()
        found[name] = providers.state().note.removeprefix(f"{name}: ")
        del graph  # it had to live until here
    return found


if __name__ == "__main__":
    logging.disable()
    print(json.dumps(survey(sys.argv[1:] or None)))  # noqa: T201
