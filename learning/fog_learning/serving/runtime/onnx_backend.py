"""Opens ONNX files with ONNX Runtime on the CPU, for a worker that serves a model.

The base class runs the inference, and moves graphs to an execution provider (an accelerator) if it can.
"""

from __future__ import annotations

import os
from functools import cache
from typing import Any, Final, TypeVar

from fog_common.errors import OpError
from fog_common.files.folder import FolderFileStore
from fog_common.files.store import FileStore, load_file
from fog_common.system.headroom import usable_bytes
from fog_common.system.heap import copy_mapped_pages
from fog_common.wire.serving.deployment import Export, Signature, StoredFile
from fog_learning.data.requests.served_columns import shape_matches
from fog_learning.models.pretrained.base_file import file_matches, mapped_file
from fog_learning.models.pretrained.graph_parts import without_weights
from fog_learning.models.pretrained.graph_screening import names_other_files
from fog_learning.serving.inference.checks import has_varying_cost
from fog_learning.serving.inference.onnx_sessions import (
    CpuGraph,
    built_providers,
    run_options,
    runtime_session,
    session_options,
)
from fog_learning.serving.inference.session import Runnable, Terminable
from fog_learning.serving.runtime.backend import BlockOpener, SessionBackend

NOMINAL_FLOPS: Final = 1e9
"""The FLOP/s that the simulator assumes when it compares the speed of two model versions. Only the ratio matters."""
MEM_PATTERN_MAX_ROW_BYTES: Final = 500_000
"""Above this memory per row, ONNX Runtime's memory patterns are off, and it keeps no buffer for reuse.

They speed up a small model, but double the memory of a batch.
"""
MIN_RUN_BYTES: Final = 64_000_000
"""A session keeps its limit, so a moment of little free memory must not lower that any further."""
_Buffer = TypeVar("_Buffer", bytes, memoryview)


class OnnxBackend(SessionBackend):
    def built_providers(self) -> list[str]:
        return built_providers()

    def run_options(self) -> Terminable:
        return run_options()

    def open(self, content: bytes, export: Export, run_bytes: int) -> Runnable:
        return self._load(content, export, self._options(export, run_bytes))

    def open_stored(self, store: FileStore, export: Export, run_bytes: int) -> Runnable:
        if not isinstance(store, FolderFileStore):
            return super().open_stored(store, export, run_bytes)
        if not export.parts:
            content = _model_in_place(store, export.whole)
            graph = self._load(content, export, self._options(export, run_bytes, str(store.folder.resolve())))
            copy_mapped_pages(export.whole.digest)  # the runtime leaves the weights that it does not repack in the file
            return graph
        from fog_learning.serving.runtime.shared_base import shared_base, takes_only_features

        base, head = export.parts.base, load_file(store, export.parts.head)
        if self._simulated or has_varying_cost(export.signature) or not takes_only_features(head):
            return super().open_stored(store, export, run_bytes)
        graph = shared_base(base, store.path(base.digest), self._threads).open_head(head, export.whole)
        _check_inputs(graph.input_shapes(), export.signature)
        return graph

    def block_opener(self, store: FileStore, memory_bytes: int, run_bytes: int) -> BlockOpener:
        @cache
        def options() -> Any:
            """The sessions that are opened with them share one arena. That of an earlier segment is then let go."""
            folder = str(store.folder.resolve()) if isinstance(store, FolderFileStore) else os.devnull
            made = session_options(self._threads, memory_bytes and _arena_limit(memory_bytes, run_bytes), folder)
            made.enable_cpu_mem_arena = made.enable_mem_pattern = False
            return made

        def open_block(export: Export, content: bytes | None) -> Runnable:
            if content is None and isinstance(store, FolderFileStore):
                graph = self._load(_model_in_place(store, export.whole), export, options())
                if memory_bytes:  # otherwise it serves a single run
                    copy_mapped_pages(export.whole.digest)
                return graph
            return self._load(_self_contained(content or load_file(store, export.whole)), export, options())

        return open_block

    def _options(self, export: Export, run_bytes: int, folder: str = os.devnull) -> Any:
        """The session gets a limit if the memory of a run depends on more than its rows, as with dynamic axes."""
        memory_limit = _arena_limit(export.memory_bytes, run_bytes) if has_varying_cost(export.signature) else 0
        options = session_options(self._threads, memory_limit, folder)
        if export.memory and export.memory.row_bytes > MEM_PATTERN_MAX_ROW_BYTES:
            options.enable_mem_pattern = options.enable_mem_reuse = False
        return options

    def _load(self, content: bytes, export: Export, options: Any) -> Runnable:
        """Open a session and check its inputs. The file's size stands in for its FLOPs if those are unknown."""
        simulated_seconds = (export.flops or export.whole.size_bytes) / NOMINAL_FLOPS if self._simulated else None
        graph = CpuGraph(runtime_session(content, options=options), simulated_seconds)
        _check_inputs(graph.input_shapes(), export.signature)
        return graph


def _arena_limit(model_bytes: int, run_bytes: int) -> int:
    """A run gets at most half of what the model leaves free. The rest is for requests, and for copies of the outputs."""
    return model_bytes + min(run_bytes, max(MIN_RUN_BYTES, (usable_bytes() - model_bytes) // 2))


def _model_in_place(store: FolderFileStore, file: StoredFile) -> bytes:
    """Return a model that names the places of its weights in the file, so that the runtime never holds them twice."""
    path = store.path(file.digest)
    if not file_matches(path, file):
        load_file(store, file)  # it says what is wrong
    return without_weights(_self_contained(mapped_file(path)), path.name, 0)


def _self_contained(model: _Buffer) -> _Buffer:
    if names_other_files(memoryview(model)):
        raise OpError("it has weights in other files, which a node does not read")
    return model


def _check_inputs(shapes: dict[str, list[int]], signature: Signature) -> None:
    for spec in signature.inputs:
        if spec.name not in shapes:
            raise OpError(f"it has no input {spec.name!r}, which the signature names")
        # An input for which the graph gives no dimensions is not checked.
        if shapes[spec.name] and not shape_matches(spec.shape, shapes[spec.name]):
            raise OpError(
                f"its input {spec.name!r} has shape {shapes[spec.name]}, the signature says {list(spec.shape)}"
            )
