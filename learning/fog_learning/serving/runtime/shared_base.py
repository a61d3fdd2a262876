"""Runs the models with one frozen base on a single session of it, and their heads on a session each (ADR 103)."""

from __future__ import annotations

import threading
from functools import partial
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from fog_common.files.store import BadFile
from fog_common.system.heap import copy_mapped_pages
from fog_common.wire.serving.deployment import StoredFile
from fog_learning.job.pretrained import PATCHES_OUTPUT, POOLED_OUTPUT
from fog_learning.models.onnx_runtime import runtime_session, session_options
from fog_learning.models.pretrained.base_file import file_matches, mapped_file
from fog_learning.models.pretrained.frozen_graph import GRAPH_INPUT, WRONG_PARTS, find_graph
from fog_learning.models.pretrained.graph_parts import (
    computed_names,
    head_beginning,
    needed_names,
    output_ending,
    without_weights,
)
from fog_learning.models.pretrained.graph_screening import screen_graph
from fog_learning.serving.inference.onnx_sessions import CpuGraph, thread_seconds
from fog_learning.serving.inference.session import BadRun, Feed, Terminable

FEATURE_NAMES: Final = (POOLED_OUTPUT, PATCHES_OUTPUT)
MAX_KEPT_PHOTOS: Final = 64
MAX_KEPT_BYTES: Final = 6_000_000
"""The limits on the features that wait for another head. Those of the two newest photos always stay."""
_INTERRUPT_CHECK_S: Final = 0.1


class _Features:
    """Those of one photo. `arrays` is still None after `done` if their run has failed."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.arrays: list[NDArray[Any]] | None = None


class SharedBase:
    """A loaded base. It lives as long as one of its `heads` does, and any threads may use it at once."""

    def __init__(self, file: StoredFile, path: Path, threads: int) -> None:
        """The runtime takes the weights from the stored file one by one, so that it never holds them twice."""
        path = path.resolve()  # the runtime follows no link out of the folder
        if not file_matches(path, file):
            raise BadFile(f"file {file.digest[:12]} is damaged or cannot be read: its bytes do not match its digest")
        graph, offset = find_graph(mapped_file(path))
        screen_graph(graph)  # it must name no other file of the folder
        self.names = sorted(computed_names(graph).intersection(FEATURE_NAMES))
        self._head_beginning = head_beginning(graph, self.names)
        model = without_weights(graph, path.name, offset) + b"".join(map(output_ending, self.names))
        self._graph_bytes = len(graph)
        del graph
        self._graph_hash = blake3()
        with path.open("rb") as stream:  # mapped pages would count as this process's memory
            stream.seek(offset)
            while piece := stream.read(min(1 << 20, offset + self._graph_bytes - stream.tell())):
                self._graph_hash.update(piece)
        options = session_options(threads, weights_folder=str(path.parent))
        options.enable_mem_pattern = False
        self.graph = CpuGraph(runtime_session(model, options=options))
        copy_mapped_pages(path.name)
        self.heads: WeakSet[HeadGraph] = WeakSet()
        self._kept: dict[bytes, _Features] = {}
        """By the digest of the photo, oldest first."""
        self._lock = threading.Lock()

    def open_head(self, head: bytes, whole: StoredFile) -> HeadGraph:
        """Raise BadFile unless this base and the head make up the file `whole`."""
        if StoredFile(self._graph_hash.copy().update(head).hexdigest(), self._graph_bytes + len(head)) != whole:
            raise BadFile(WRONG_PARTS)
        graph = HeadGraph(self, CpuGraph(runtime_session(self._head_beginning + head)))
        self.heads.add(graph)
        return graph

    def features(self, examples: NDArray[Any], options: Terminable | None, reuses: bool = True) -> Feed:
        """Each photo runs alone, which takes the least memory, and lets batches share some of their photos."""
        if examples.ndim < 4 or not len(examples):
            return dict(zip(self.names, self._compute(examples, options), strict=True))
        run = self._compute_once if reuses and len(self.heads) > 1 else self._compute
        rows = [run(photo[None], options) for photo in examples]
        return {name: np.concatenate(arrays) for name, *arrays in zip(self.names, *rows, strict=True)}

    def _compute(self, examples: NDArray[Any], options: Terminable | None) -> list[NDArray[Any]]:
        return self.graph.run(self.names, {GRAPH_INPUT: examples}, options)

    def _compute_once(self, photo: NDArray[Any], options: Terminable | None) -> list[NDArray[Any]]:
        key, ours = blake3(np.ascontiguousarray(photo).view(np.uint8).data).digest(), _Features()
        while True:
            with self._lock:
                features = self._kept.setdefault(key, ours)
            if features is ours:
                break
            while not features.done.wait(_INTERRUPT_CHECK_S):
                if options is not None and options.terminate:
                    raise BadRun("it was interrupted")
            if features.arrays is not None:
                return features.arrays
        try:
            ours.arrays = self._compute(photo, options)
            return ours.arrays
        finally:
            with self._lock:
                if ours.arrays is None:
                    self._kept.pop(key, None)
                else:
                    fitting = MAX_KEPT_BYTES // max(1, sum(array.nbytes for array in ours.arrays))
                    self._kept = dict([*self._kept.items()][-max(2, min(fitting, MAX_KEPT_PHOTOS)) :])
            ours.done.set()


class HeadGraph:
    """A `Runnable` that gives the outputs of the file which its base and its head make up."""

    def __init__(self, base: SharedBase, head: CpuGraph) -> None:
        self._base = base
        self._head = head
        self.metadata = head.metadata
        self.options = head.options

    def input_shapes(self) -> dict[str, list[int]]:
        return self._base.graph.input_shapes() | self._head.input_shapes()

    def run(
        self, outputs: list[str], feed: Feed, options: Terminable | None = None, reuses: bool = True
    ) -> list[NDArray[Any]]:
        others = {name: array for name, array in feed.items() if name != GRAPH_INPUT}
        return self._head.run(outputs, others | self._base.features(feed[GRAPH_INPUT], options, reuses), options)

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """The base counts too, so that a version with another base compares fairly."""
        return thread_seconds(partial(self.run, outputs, feed, reuses=False))


_bases: Final[WeakValueDictionary[StoredFile, SharedBase]] = WeakValueDictionary()


def takes_only_features(head: bytes) -> bool:
    return needed_names(memoryview(head)).issubset(FEATURE_NAMES)


def shared_base(file: StoredFile, path: Path, threads: int) -> SharedBase:
    """Return the process's session of this base. Its first user sets the `threads`. Loads must not overlap."""
    if (base := _bases.get(file)) is None:
        base = _bases[file] = SharedBase(file, path, threads)
    return base
