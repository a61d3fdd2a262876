"""Helpers for tests of serving on ONNX Runtime's execution providers, such as CUDA, without the hardware.

In production each provider runs in a child process, which holds the graphs (loaded ONNX files) of a worker.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import numpy as np

from fog_common.files.store import MemoryFileStore
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import EarlyExit, Release
from fog_learning.serving.export.files import build_export_files
from fog_learning.serving.export.precision import with_float16, with_int8
from fog_learning.serving.export.result import build_result_model
from fog_learning.serving.runtime.backend import SessionBackend
from support.exported import small_result

SHAPE: Final = (1, 8, 8)
ROWS: Final = np.random.default_rng(1).uniform(0, 16, (5, *SHAPE)).astype(np.float32)
KINDS: Final = ("whole", "float16", "int8", "segment", "int8 segment", "exits", "own scale", "own scale segment")
"""The ways to serve a model, which `load_model` takes.

`whole` is the plain float32 model. A `segment` is only its first two blocks of layers. `exits` adds an early exit, and
`own scale` normalises the inputs with the node's own statistics.
"""


class InProcessProvider:
    """Stands in for both a provider's process and a graph in it, without starting a process.

    Args:
        open_session: Takes an ONNX file, and returns a function from named inputs to outputs.
        process: For a graph, the instance that stands for its process.
    """

    def __init__(
        self, open_session: Callable[[bytes], Callable[[dict[str, Any]], Any]], process: InProcessProvider | None = None
    ) -> None:
        self._open_session = open_session
        self.process = process or self
        self.exit_reason = None
        self.requests = 0

    def new_graph(self) -> InProcessProvider | None:
        return None if self.exit_reason else InProcessProvider(self._open_session, self)

    def load(self, content: bytes) -> None:
        self._run = self._open_session(content)

    def run(self, outputs: list[str], feed: dict[str, Any], is_awaited: Any = None) -> Any:
        if is_awaited is not None:
            self.process.requests += 1
        return self._run(feed)


def load_model(backend: SessionBackend, kind: str) -> Callable[[], Any]:
    """Load a small CNN as version 1, wait for its provider, and return a function that runs it on ROWS."""
    scale = Scale((1.0,), (3.0,)) if "own scale" in kind else None
    card: dict[str, Any] = {"scale": "per_node", "scales": {"a": scale}} if scale else {}
    has_exit = kind == "exits"
    cnn = {"name": "cnn", "channels": [4, 4], "hidden": 8, "exits": ["c1"] if has_exit else []}
    model = build_result_model(small_result(shape=SHAPE, model=cnn, **card))
    if "int8" in kind:
        files = build_export_files(with_int8(model, [{"input": ROWS}]), "int8")
    elif kind == "float16":
        files = build_export_files(with_float16(model), "float16")
    else:
        files = build_export_files(model)
    store = MemoryFileStore()
    for content in files.contents.values():
        store.put(content)
    release = Release(1, files.export, scale, exits=(EarlyExit("c1", 0.999),) if has_exit else ())
    if "segment" in kind:
        end = 2
    elif has_exit:
        end = len(files.export.blocks)
    else:
        end = 0  # the model is loaded in one piece, not by blocks
    params = {"max_batch": 8, "run_bytes": 0, "first": 0, "end": end}
    outputs, _ = backend.run("load_blocks" if end else "load", "t", {"argument": release, "files": store}, params)
    assert outputs["result"] == ""
    backend.providers.wait_until_idle()
    session = outputs["session"]
    if "segment" in kind:
        return lambda: next(iter(session.advance({"input": ROWS})[0].values()))
    return lambda: session.run({"input": ROWS})[0]
