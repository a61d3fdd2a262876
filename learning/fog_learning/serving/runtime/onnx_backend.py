"""Opens ONNX files with ONNX Runtime on the CPU, for a worker that serves a model.

The base class runs the inference, and moves graphs to an execution provider (an accelerator) if it can.
"""

from __future__ import annotations

from typing import Final

from fog_common.errors import OpError
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import FileStore, load_file
from fog_common.system.headroom import usable_bytes
from fog_common.wire.serving.deployment import Export, Signature
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.serving.inference.checks import has_varying_cost
from fog_learning.serving.inference.onnx_sessions import CpuGraph, built_providers, runtime_session, session_options
from fog_learning.serving.inference.session import Runnable
from fog_learning.serving.runtime.backend import SessionBackend

NOMINAL_FLOPS: Final = 1e9
"""The FLOP/s that the simulator assumes when it compares the speed of two model versions. Only the ratio matters."""
MEM_PATTERN_MAX_ROW_BYTES: Final = 500_000
"""Above this memory per row (example), ONNX Runtime's memory patterns are off.

They speed up a small model, but double the memory of a batch.
"""
MIN_RUN_BYTES: Final = 64_000_000
"""A session keeps its limit, so a moment of little free memory must not lower that any further."""


class OnnxBackend(SessionBackend):
    def built_providers(self) -> list[str]:
        return built_providers()

    def open(self, content: bytes, export: Export, run_bytes: int) -> Runnable:
        """Load an ONNX file, and check its inputs against the signature in `export`, the file's description.

        If the memory of an inference depends on more than its number of rows, as with dynamic axes, the session is
        limited to the export's estimated memory plus `run_bytes`, or plus half of the worker's free memory if that is
        less. The other half is for the requests, and for the copies of the outputs.

        `export.whole` is the stored file, whose size stands in for the FLOPs if those are unknown.
        """
        memory_limit = 0
        if has_varying_cost(export.signature):
            memory_limit = export.memory_bytes + min(run_bytes, max(MIN_RUN_BYTES, usable_bytes() // 2))
        options = session_options(self._threads, memory_limit)
        if export.memory and export.memory.row_bytes > MEM_PATTERN_MAX_ROW_BYTES:
            options.enable_mem_pattern = False
        simulated_seconds = (export.flops or export.whole.size_bytes) / NOMINAL_FLOPS if self._simulated else None
        graph = CpuGraph(runtime_session(content, options=options), simulated_seconds)
        _check_inputs(graph.input_shapes(), export.signature)
        return graph

    def open_on_base(self, store: FileStore, export: Export) -> Runnable | None:
        parts = export.parts
        if not parts or self._simulated or not isinstance(store, FolderFileStore) or has_varying_cost(export.signature):
            return None
        from fog_learning.serving.runtime.shared_base import shared_base, takes_only_features

        head = load_file(store, parts.head)
        if not takes_only_features(head):
            return None
        graph = shared_base(parts.base, store.path(parts.base.digest), self._threads).open_head(head, export.whole)
        _check_inputs(graph.input_shapes(), export.signature)
        return graph


def _check_inputs(shapes: dict[str, list[int]], signature: Signature) -> None:
    for spec in signature.inputs:
        if spec.name not in shapes:
            raise OpError(f"it has no input {spec.name!r}, which the signature names")
        # An input for which the graph gives no dimensions is not checked.
        if shapes[spec.name] and not shape_matches(spec.shape, shapes[spec.name]):
            raise OpError(
                f"its input {spec.name!r} has shape {shapes[spec.name]}, the signature says {list(spec.shape)}"
            )
