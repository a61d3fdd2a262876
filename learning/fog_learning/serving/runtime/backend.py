"""The base class of the backends that run ONNX graphs for a worker that serves a model.

These backends have no data set, and know a model only through the files that their ops are given.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any
from weakref import WeakValueDictionary

from fog_common.errors import OpError, WireError
from fog_common.files.store import BadFile, FileStore, load_file, stored_file
from fog_common.wire.serving.deployment import Export, Signature, StoredFile
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.op import resolve_function
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.models.pretrained.frozen_graph import WRONG_PARTS, complete_graph
from fog_learning.serving.inference.session import ModelSession, Runnable, Terminable
from fog_learning.serving.providers.choice import ProviderSelector
from fog_learning.serving.providers.process import ProviderLimits, ProviderProcess

BlockOpener = Callable[[Export, bytes | None], Runnable]
"""It takes a file's description, and its content unless it is in the store."""


def read_model(store: FileStore, export: Export) -> bytes:
    """Return the ONNX file `export.whole`, from the store or from its parts there. Raises BadFile if it is damaged."""
    if not export.parts:
        return load_file(store, export.whole)
    content = complete_graph(load_file(store, export.parts.base), load_file(store, export.parts.head))
    if stored_file(content) != export.whole:
        raise BadFile(WRONG_PARTS)
    return content


class SessionBackend(BackendDefaults, ABC):
    """A Backend that holds inference sessions (loaded models). Its ops may run on two threads at once."""

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        simulated: bool = False,
        providers: Sequence[str] | None = (),
        memory_bytes: int = 0,
        threads: int = 0,
        **options: Any,
    ) -> None:
        """Create the backend.

        With `simulated`, run times are modelled rather than measured, so that a run is reproducible. `providers` are
        the execution providers (accelerators) from the agent's configuration, or None to try all. A provider runs in a
        child process, and `memory_bytes` limits the worker and that child together (0 for no limit). `threads`
        overrides `resources.threads`. `slots`, `roster_size` and the other `options` matter only to backends that train,
        and are ignored.
        """
        self._threads = threads or job.resources.threads
        self._simulated = simulated
        limits = ProviderLimits(self._threads, memory_bytes)
        self.providers = ProviderSelector(
            providers, self.built_providers(), lambda provider: ProviderProcess(provider, limits)
        )
        self.graphs: WeakValueDictionary[tuple[tuple[StoredFile, ...], Signature], Runnable] = WeakValueDictionary()
        """The graphs of the blocks (consecutive parts of a model) that some session holds, for others to share."""
        self.opened_versions: list[int] = []
        """The version of each model or segment that this backend has tried to load, in order."""
        self.sessions: WeakValueDictionary[int, ModelSession] = WeakValueDictionary()
        """The sessions of the full models that are loaded now, by version."""
        self._functions = {op.name: resolve_function(op.function) for op in method_of(job).ops if op.engine == "onnx"}

    @property
    def peak_rows(self) -> int:
        """The largest number of rows in one run so far, for the first model version that was opened.

        It is reported with the process's peak memory, which says nothing about one version once a second is opened.
        """
        session = self.sessions.get(self.opened_versions[0]) if self.opened_versions else None
        return session.peak_rows if session else 0

    @abstractmethod
    def open(self, content: bytes, export: Export, run_bytes: int) -> Runnable:
        """Load the graph in an ONNX file. `export` describes the file, with the signature of its inputs and outputs.

        `run_bytes` limits the memory of its runs if it has free (dynamic) axes. May raise any exception if the file is
        broken or contradicts the signature.
        """

    def open_stored(self, store: FileStore, export: Export, run_bytes: int) -> Runnable:
        """Load a stored file. Raises BadFile if it is damaged, and otherwise as `open` does."""
        return self.open(read_model(store, export), export, run_bytes)

    def block_opener(self, store: FileStore, memory_bytes: int, run_bytes: int) -> BlockOpener:
        """Return what loads the blocks of one segment, which share the memory for their runs.

        They may use `memory_bytes` and `run_bytes` together. With a `memory_bytes` of 0, nothing is kept between runs.
        """
        return lambda export, content: self.open(content or read_model(store, export), export, run_bytes)

    def run_options(self) -> Terminable:
        return SimpleNamespace(terminate=False)

    def built_providers(self) -> list[str]:
        """Return the accelerators that the runtime was built with."""
        return []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        result: OpResult = self._functions[op](self, task, inputs, params)
        return result

    # Other backends convert the values of their ops to and from blobs, the bytes that are checkpointed or sent.

    def encode(self, value: Any) -> bytes:
        raise OpError("a session can be neither saved nor sent")

    def decode(self, content: Any) -> Any:
        raise WireError("no op of this backend takes a blob")
