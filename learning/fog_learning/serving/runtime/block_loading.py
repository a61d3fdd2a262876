"""The ops that load and time a range of a model's blocks, as declared in `op_table`. They work with any runtime."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from fog_common.files.folder import FolderFileStore
from fog_common.files.store import FileStore, load_file
from fog_common.system.heap import release_library_pages, return_freed_memory
from fog_common.wire.data.inputs import Scale
from fog_common.wire.serving.deployment import Export, Release, Signature, StoredFile
from fog_learning.core.backend import OpResult
from fog_learning.core.op import Arguments
from fog_learning.models.pretrained.graph_parts import join_blocks
from fog_learning.serving.inference.checks import has_varying_cost
from fog_learning.serving.inference.segments import Block, BlockGraphs, SegmentSession, example_array
from fog_learning.serving.inference.session import ModelSession, Runnable, scale_feed
from fog_learning.serving.inference.split_settings import block_flops, crossing_before, joint_memory_bytes
from fog_learning.serving.providers.choice import GraphSource
from fog_learning.serving.runtime.backend import SessionBackend
from fog_learning.serving.runtime.model_ops import describe_load_error, load, loading_alone

MAX_FUSED_BYTES: Final = 1 << 20
"""Blocks up to this total size are fused into one graph, because each extra run costs as much as a small block.

Larger blocks stay separate, so that sessions and versions can share them.
"""
MAX_FUSED_MODEL_BYTES: Final = 16 << 20
"""The limit for fusing when the segment is the full model, of which a node has at most one session.

Fusing is faster even at this size, because the runtime converts each image's memory layout between two graphs.
"""


def load_blocks(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Load and self-test the blocks of a Release from `params["first"]` up to, but not including, `params["end"]`.

    The result is an error message, or an empty string on success. A model without cut points is loaded as by the op
    `load`.
    """
    release: Release = inputs["argument"]
    blocks = range(int(params["first"]), int(params["end"]))
    if not release.export.borders:
        if release.export.signature.own_scale and release.scale is None:  # a helper gets the scale with each request
            release = replace(release, scale=Scale((0.0,), (1.0,)))
        whole = {**inputs, "argument": release}
        return load(backend, task, whole, params) if blocks else ({"session": object(), "result": ""}, {})
    error_prefix = "a block does not load: "
    try:
        with loading_alone():
            opener = _BlockOpener(backend, inputs["files"], release, blocks, params)
            graphs = BlockGraphs(opener.open_all(), backend.run_options, opener.streams)
            error_prefix = "the self-test failed: "
            session = SegmentSession(graphs, release, blocks, int(params["max_batch"]))
            if 0 in blocks:
                session.read_metadata(opener.first_graph())
    except Exception as error:
        return {"result": describe_load_error(error, error_prefix)}, {}
    if release.split and release.split.is_tight and isinstance(inputs["files"], FolderFileStore):  # not simulated
        release_library_pages()
    if len(blocks) == release.export.block_count:
        backend.sessions[release.version] = session
    return {"session": session, "result": ""}, {}


class _BlockOpener:
    """Opens the graphs of one segment, or takes them from the sessions that have them already."""

    def __init__(
        self, backend: SessionBackend, store: FileStore, release: Release, blocks: range, params: Arguments
    ) -> None:
        self._backend, self._store, self._release, self._blocks = backend, store, release, blocks
        self._max_batch = int(params["max_batch"])
        self._export = export = release.export
        self.streams = bool(release.split and release.split.streams) and len(blocks) == export.block_count
        # The limit is for inputs of any size. Other models get room for an estimate that is too low.
        copies = 0 if self.streams else 1 if has_varying_cost(export.signature) else 2
        memory_bytes = copies * joint_memory_bytes([(export, blocks)], long_inputs=False)
        self._open = backend.block_opener(store, memory_bytes, int(params["run_bytes"]))
        self._opened_any = False
        self.first_graph: Callable[[], Runnable]

    def open_all(self) -> list[Block]:
        export, blocks = self._export, self._blocks
        thresholds = {early_exit.block: early_exit.threshold for early_exit in self._release.exits}
        names = list(export.borders)[blocks.start : blocks.stop]
        files = [export.blocks[name] for name in names]
        limit = MAX_FUSED_MODEL_BYTES if len(blocks) == export.block_count else MAX_FUSED_BYTES
        may_fuse = len(files) > 1 and thresholds.keys().isdisjoint(names) and not self.streams
        if may_fuse and sum(file.size_bytes for file in files) <= limit:
            with suppress(Exception):  # the blocks then open one by one, which tells what is wrong
                return [self._block(blocks, files)]
        opened = []
        for index, name, file in zip(blocks, names, files, strict=True):
            block = self._block(range(index, index + 1), [file])
            if name in thresholds:
                head = export.exits[name]
                signature = Signature((export.borders[name].tensor,), export.signature.outputs)
                graph = self._graph(Export(export.precision, head.file, signature, flops=head.flops), [head.file], {})
                block = block._replace(exit_head=graph, threshold=thresholds[name])
            opened.append(block)
        return opened

    def _block(self, blocks: range, files: Sequence[StoredFile]) -> Block:
        export = self._export
        inputs = crossing_before(export, blocks.start)
        outputs = tuple(tensor.spec for tensor in crossing_before(export, blocks.stop))
        # An accelerator is tested on made-up values, which will not do for masks and shapes.
        fixed = {tensor.spec.name: example_array(tensor) for tensor in inputs if tensor.kind == "other"}
        signature = Signature(tuple(tensor.spec for tensor in inputs), outputs, trial_length=1)
        if blocks.start and (fixed or not export.signature.batches):
            specs = (replace(tensor.spec, shape=tensor.shape) for tensor in inputs)
            signature = Signature(tuple(specs), outputs, batches=False)
        elif not blocks.start:
            fixed = scale_feed(self._release)
            signature = replace(signature, batches=export.signature.batches, trial_length=export.signature.trial_length)
        flops = sum(block_flops(export)[blocks.start : blocks.stop])
        get = partial(self._graph, Export(export.precision, files[0], signature, flops=flops), files, fixed)
        if not self.streams:
            graph = get()
            get = partial(lambda: graph)
        if not blocks.start:
            self.first_graph = get
        return Block(get, [spec.name for spec in outputs])

    def _graph(self, export: Export, files: Sequence[StoredFile], fixed_inputs: dict[str, Any]) -> Runnable:
        """Open a graph on the CPU. Unless it serves only one run, it may later move to an accelerator."""
        backend, store, key = self._backend, self._store, (tuple(files), export.signature)

        def read() -> bytes:
            return join_blocks([load_file(store, file) for file in files])

        if (graph := backend.graphs.get(key)) is None:
            return_freed_memory()  # the next block seldom fits into the place of the last
            graph = self._open(export, read() if len(files) > 1 else None)
            if not self._opened_any:
                self._opened_any = True
                backend.opened_versions.append(self._release.version)
            if self.streams:
                return graph
            source = GraphSource(read, export, self._max_batch, fixed_inputs)
            graph = backend.graphs[key] = backend.providers.accelerate(graph, source)
        return backend.providers.register_version(graph, self._release.version)


def time_blocks(backend: SessionBackend, task: str, inputs: Mapping[str, Any], params: Arguments) -> OpResult:
    """Run one example row through the blocks as many times as the argument says.

    Nothing is measured here. The task reads the op's duration, which is slowed down or simulated like that of any op.
    """
    session: ModelSession = inputs["session"]
    run: Callable[[], object]
    if isinstance(session, SegmentSession):
        run = partial(session.advance, session.example_inputs())
    else:
        run = partial(session.seconds, session.example_feed(1))
    for _ in range(inputs["argument"]):
        run()
    return {"result": None}, {}
