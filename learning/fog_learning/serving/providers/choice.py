"""Chooses an execution provider (an accelerator such as CUDA) for each ONNX graph that a worker serves.

The CPU answers requests until a provider has given the same outputs on test inputs, and again whenever that provider
fails. Each provider runs in a child process.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

import numpy as np

from fog_common.wire.serving.deployment import ACCELERATORS, Export, ProviderState
from fog_common.wire.text import printable
from fog_learning.serving.inference.session import Feed, Runnable, Terminable
from fog_learning.serving.providers.comparison import Outputs, find_disagreement
from fog_learning.serving.providers.process import ProviderError, ProviderProcess, RemoteGraph

log = logging.getLogger(__name__)

MIN_RUN_TIMEOUT_S: Final = 1.0
"""A run waits this long for its provider, or as long as the CPU's slowest test run took. Then the CPU takes over."""
NOT_BUILT: Final = "the installed build of ONNX Runtime lacks it"


class GraphSource(NamedTuple):
    """What a provider needs to load and try a graph."""

    read: Callable[[], bytes]
    """Reads the ONNX file, which is not kept in memory."""
    export: Export
    """Describes the ONNX file: its precision, and its signature (the names, types and shapes of inputs and outputs)."""
    max_batch: int
    extra_inputs: Feed
    """Inputs beside those of the signature."""


def candidate_providers(configured: Sequence[str] | None, built: Collection[str]) -> list[str]:
    """Return the accelerators to try, in order.

    `configured` is the list in the agent's configuration. If it is None, all accelerators that the runtime was `built`
    with are tried.
    """
    if configured is None:
        return [name for name in ACCELERATORS if name in built]
    return [name for name in configured if name in ACCELERATORS]


class ProviderSelector:
    """Selects providers for the graphs of one worker. A background thread tests them, one graph at a time."""

    def __init__(
        self, configured: Sequence[str] | None, built: Collection[str], new_process: Callable[[str], ProviderProcess]
    ) -> None:
        """Create a selector. `configured` and `built` are passed to `candidate_providers`."""
        candidate_names = candidate_providers(configured, built)
        self.usable = [name for name in candidate_names if name in built]
        self._missing_notes = [f"{name}: {NOT_BUILT}" for name in candidate_names if name not in built]
        self._new_process = new_process
        self._processes: dict[str, ProviderProcess] = {}
        self._changed = threading.Condition()
        self._graphs: list[weakref.ref[AcceleratedGraph]] = []
        self._waiting: deque[weakref.ref[AcceleratedGraph]] = deque()
        """The graphs that need a provider. The first one is being tested now."""

    def accelerate(self, cpu_graph: Runnable, source: GraphSource) -> Runnable:
        """Return a graph that answers on the CPU at once, and moves to a provider later."""
        # The pipe to a provider's process carries only numeric arrays.
        if not self.usable or source.export.signature.has_strings:
            return cpu_graph
        graph = AcceleratedGraph(cpu_graph, source, self.usable, self._enqueue)
        with self._changed:
            self._graphs = [*(ref for ref in self._graphs if ref() is not None), weakref.ref(graph)]
        self._enqueue(graph)
        return graph

    def register_version(self, graph: Runnable, version: int) -> Runnable:
        """Record that this version of the model uses the graph, and return the graph."""
        if isinstance(graph, AcceleratedGraph):
            graph.versions.add(version)
        return graph

    def state(self, version: int = 0) -> ProviderState:
        """Return the providers in use and any failures, for a version's graphs, or for all if it has none."""
        graphs = [graph for ref in self._graphs if (graph := ref()) is not None]
        for graph in graphs:
            graph.check_process()
        graphs = [graph for graph in graphs if version in graph.versions] or graphs
        names = {graph.provider for graph in graphs} or {"cpu"}
        failures = {name: reason for graph in graphs for name, reason in graph.failures.copy().items()}
        loading = dict.fromkeys(name for graph in graphs if (name := graph.next_candidate))
        notes = [
            *self._missing_notes,
            *(f"{name}: {reason}" for name, reason in failures.items()),
            *(f"{name}: loading" for name in loading),
        ]
        providers_in_use = tuple(name for name in (*ACCELERATORS, "cpu") if name in names)
        return ProviderState(providers_in_use, printable("; ".join(notes), 990))  # the note may have 1000 characters

    def wait_until_idle(self) -> None:
        """Wait until no provider is being tried."""
        with self._changed:
            self._changed.wait_for(lambda: not self._waiting)

    def _enqueue(self, graph: AcceleratedGraph) -> None:
        with self._changed:
            self._waiting.append(weakref.ref(graph))
            if len(self._waiting) == 1:
                threading.Thread(target=self._try_queued_graphs, name="providers", daemon=True).start()

    def _try_queued_graphs(self) -> None:
        while True:
            if (graph := self._waiting[0]()) is not None:
                graph.choose_provider(self._new_remote_graph)
            del graph  # this thread must not keep an unused graph alive
            with self._changed:
                self._waiting.popleft()
                if not self._waiting:
                    self._changed.notify_all()
                    return

    def _new_remote_graph(self, provider: str) -> RemoteGraph:
        while provider not in self._processes or (remote := self._processes[provider].new_graph()) is None:
            self._processes[provider] = self._new_process(provider)
        return remote


class AcceleratedGraph:
    """A Runnable that runs on a provider if one works, and on the CPU otherwise.

    It starts on the CPU. `choose_provider` tests the candidates in order, and the first that agrees with the CPU takes
    over. A run that times out is repeated on the CPU. If the provider fails, the graph returns to the CPU and is queued
    for the next candidate. A provider that has failed on this graph is never tried again.
    """

    def __init__(
        self,
        cpu_graph: Runnable,
        source: GraphSource,
        providers: Sequence[str],
        enqueue: Callable[[AcceleratedGraph], None],
    ) -> None:
        self._cpu_graph = cpu_graph
        self.metadata = getattr(cpu_graph, "metadata", None)
        self._source = source
        self._providers = providers
        self._enqueue = enqueue
        self.versions: set[int] = set()
        """The versions of the model that use this graph."""
        self.failures: dict[str, str] = {}
        """The reason why each provider that has failed cannot be used."""
        self._chosen: tuple[str, RemoteGraph] | None = None
        """The name of the provider in use and the graph in its process, or None while the CPU computes."""
        self._lock = threading.Lock()
        self._timeout_s = MIN_RUN_TIMEOUT_S

    @property
    def provider(self) -> str:
        chosen = self._chosen
        return "cpu" if chosen is None else chosen[0]

    @property
    def next_candidate(self) -> str:
        """The next provider to try, or an empty string if one is chosen or none is left."""
        if self._chosen:
            return ""
        return next((name for name in self._providers if name not in self.failures), "")

    def choose_provider(self, new_remote_graph: Callable[[str], RemoteGraph]) -> None:
        """Try the providers that are left, until one passes. That may take minutes."""
        while name := self.next_candidate:
            try:
                remote = new_remote_graph(name)
                reason = self._load_and_compare(remote)
            except Exception as error:
                reason = str(error) or type(error).__name__
            if reason:
                self._record_failure(name, reason)
            else:
                log.info("computing with provider=%s", name)
                self._chosen = name, remote

    def check_process(self) -> None:
        """Fall back to the CPU if the provider's process has ended between requests."""
        if (chosen := self._chosen) and (reason := chosen[1].process.exit_reason):
            self._fall_back_to_cpu(chosen, reason)

    def options(self) -> Terminable:
        """Return new run options. Setting their `terminate` flag interrupts the run that uses them."""
        return self._cpu_graph.options()

    def run(self, outputs: list[str], feed: Feed, options: Terminable | None = None) -> Outputs:
        if (chosen := self._chosen) is None:
            return self._cpu_graph.run(outputs, feed, options)
        deadline = time.monotonic() + self._timeout_s
        reason = None
        _, remote = chosen

        def is_awaited() -> bool:
            return time.monotonic() < deadline and not (options is not None and options.terminate)

        try:
            arrays = remote.run(outputs, feed, is_awaited)
        except ProviderError as error:
            arrays, reason = None, f"it failed on a request: {error}"
        if arrays is not None and _all_finite(arrays):
            return arrays
        expected = self._cpu_graph.run(outputs, feed, options)  # if this fails too, the fault is the request's
        if reason or (arrays is not None and _all_finite(expected)):
            self._fall_back_to_cpu(chosen, reason or "it gave NaN or infinity for a request, and the CPU did not")
        return expected

    def seconds(self, outputs: list[str], feed: Feed) -> float:
        """Time a run on the CPU, so that two model versions compare fairly while one still waits for its provider."""
        return self._cpu_graph.seconds(outputs, feed)

    def _load_and_compare(self, remote: RemoteGraph) -> str | None:
        """Load the graph on the provider and test it. Return why the provider cannot be used, or None."""
        read, export, max_batch, extra_inputs = self._source
        # An empty list asks ONNX Runtime for all outputs.
        names = [spec.name for spec in export.signature.outputs] if len(export.signature.outputs) > 1 else []

        def on_cpu(feed: Feed) -> Outputs:
            started_at = time.monotonic()
            arrays = self._cpu_graph.run(names, feed)
            self._timeout_s = max(self._timeout_s, time.monotonic() - started_at)
            return arrays

        remote.load(read())
        return find_disagreement(on_cpu, lambda feed: remote.run(names, feed) or [], export, max_batch, extra_inputs)

    def _fall_back_to_cpu(self, chosen: tuple[str, RemoteGraph], reason: str) -> None:
        with self._lock:
            if self._chosen is not chosen:
                return
            self._record_failure(chosen[0], reason)
            self._chosen = None
        self._enqueue(self)

    def _record_failure(self, name: str, reason: str) -> None:
        log.warning("not computing with provider=%s: %s", name, reason)
        self.failures[name] = reason


def _all_finite(arrays: Outputs) -> bool:
    return all(array.dtype.kind != "f" or np.isfinite(array).all() for array in arrays)
