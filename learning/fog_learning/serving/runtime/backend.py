"""The common part of backends that run exported graphs. They know no data, and no model but the files that their ops are given."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

from fog_common.errors import OpError, WireError
from fog_common.wire.serving.deployment import Export, Signature, StoredFile
from fog_learning.core.backend import BackendDefaults, OpResult
from fog_learning.core.op import resolve_function
from fog_learning.core.registry import method_of
from fog_learning.job.sections import JobFile
from fog_learning.serving.inference.session import ModelSession, Runnable
from fog_learning.serving.providers.choice import ProviderSelector
from fog_learning.serving.providers.process import ProviderLimits, ProviderProcess


class SessionBackend(BackendDefaults, ABC):
    """A Backend whose ops may run on two threads at once. options: of TorchBackend, ignored."""

    def __init__(
        self,
        job: JobFile,
        slots: Mapping[str, int],
        roster_size: int,
        simulated: bool = False,
        providers: Sequence[str] | None = (),
        memory_bytes: int = 0,
        **options: Any,
    ) -> None:
        """simulated: times are modelled, so that a run can be repeated. providers: as in the agent's file. memory_bytes: as in Limits."""
        self._threads, self._simulated = job.resources.threads, simulated
        limits = ProviderLimits(self._threads, memory_bytes)
        self.providers = ProviderSelector(
            providers, self.built_providers(), lambda provider: ProviderProcess(provider, limits)
        )
        self.graphs: WeakValueDictionary[tuple[StoredFile, Signature], Runnable] = WeakValueDictionary()
        """Of the blocks that a session holds."""
        self.opened_versions: list[int] = []
        """The version of each whole model that it has tried to load."""
        self.sessions: WeakValueDictionary[int, ModelSession] = WeakValueDictionary()
        """Of those that are loaded, by version."""
        self._functions = {op.name: resolve_function(op.function) for op in method_of(job).ops if op.engine == "onnx"}

    @property
    def peak_rows(self) -> int:
        """Of one run of the first version so far."""
        session = self.sessions.get(self.opened_versions[0]) if self.opened_versions else None
        return session.peak_rows if session else 0

    @abstractmethod
    def open(self, content: bytes, export: Export, run_bytes: int) -> Runnable:
        """The graph in a file. run_bytes: most memory for its runs, if it has free axes. Any error if it is broken, or contradicts the signature."""

    def built_providers(self) -> list[str]:
        """The accelerators that the runtime knows."""
        return []

    def run(self, op: str, task: str, inputs: Mapping[str, Any], params: Mapping[str, Any]) -> OpResult:
        result: OpResult = self._functions[op](self, task, inputs, params)
        return result

    def encode(self, value: Any) -> bytes:
        raise OpError("a session can be neither saved nor sent")

    def decode(self, content: Any) -> Any:
        raise WireError("no op of this backend takes a blob")
